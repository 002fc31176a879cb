-- Makes the creation of the next replication slot outlast the timeouts.
do $$ begin
    perform txid_current();
    while not exists (select from pg_replication_slots) loop
        perform pg_sleep(0.2);
    end loop;
    perform pg_sleep(2.2);
end $$;
