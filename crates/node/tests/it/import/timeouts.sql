-- Sets every timeout that this version has for new sessions of the role.
do $$ begin
    execute (select string_agg(format('alter role :schema set %I = 2000', name), ';') from pg_settings
        where name ~ '^(statement|lock|transaction|idle.*_session|wal_sender)_timeout$');
end $$;
