-- The objects that prevent an automatic reseed on any member. A copy would lose the node's subscriptions, duplicate
-- those of its source, and move tablespaces into the data directory.
select pg_catalog.format('tablespace "%s" exists', spcname) from pg_catalog.pg_tablespace
where spcname not in ('pg_default', 'pg_global')
union all
select pg_catalog.format('subscription "%s" exists', subname) from pg_catalog.pg_subscription
union all
select pg_catalog.format('pglogical subscription "%s" exists', roname) from pg_catalog.pg_replication_origin
where roname ~ '^pgl_'
