-- The applied position of each replication origin, and then the ID of each prepared transaction whose GID is in $1.
-- The subquery around $1 keeps the server from planning each execution.
select false, external_id, remote_lsn::text from pg_catalog.pg_show_replication_origin_status()
where external_id like 'synapsedb\_%'
union all
select true, gid, transaction::text from pg_catalog.pg_prepared_xact()
where gid = any ((select $1::text[])::text[])
    and dbid = (select oid from pg_catalog.pg_database where datname = pg_catalog.current_database())
