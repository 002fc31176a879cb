-- Empties the users' unlogged tables on a node that becomes the primary. Returns a message for each table that keeps rows.
create or replace function synapsedb.empty_unlogged_tables() returns setof text
language plpgsql set search_path = pg_catalog, pg_temp as $empty$
declare
    relation regclass;
    attempt record;
    problem text;
begin
    for relation in
        select oid from pg_class
        where relpersistence = 'u' and relkind = 'r' and relnamespace <> 'synapsedb'::regnamespace order by oid
    loop
        -- Readers and foreign keys prevent TRUNCATE but not DELETE. The agent terminates the sessions that block DELETE.
        for attempt in select * from (values ('truncate only ', '1ms'), ('delete from only ', '5s')) a (command, timeout) loop
            begin
                perform set_config('lock_timeout', attempt.timeout, true);
                if pg_relation_size(relation) > 0 then
                    perform from synapsedb.as_owner(array[relation::text], attempt.command || relation, null, false, false, null)
                        as r (n bigint);
                end if;
                problem := null;
                exit;
            exception when others then
                problem := format('table %s: %s', relation, sqlerrm);
            end;
        end loop;
        return query select problem where problem is not null;
    end loop;
end
$empty$;
revoke all on function synapsedb.empty_unlogged_tables() from public;
