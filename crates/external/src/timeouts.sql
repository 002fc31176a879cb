-- The settings that lift this server's remaining timeouts. A server rejects a login with a setting that it lacks.
select name, '0' from pg_catalog.unnest(array['idle_session_timeout', 'transaction_timeout']) name
    where pg_catalog.current_setting(name, true) is not null
union all
select 'wal_sender_timeout', '1min' where pg_catalog.current_setting('wal_sender_timeout')::interval between '1ms' and '1min'
