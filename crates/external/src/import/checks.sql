-- What prevents an import from this server, or deserves a warning. Each message is followed by the names that it concerns.
-- $1 is the cluster's major version, $2 its available extensions, $3 its collation, and $4 the tables to import.
with t as (
    select c.*, name from unnest($4::text[]) name join pg_class c on c.oid = name::regclass),
me as (
    select rolsuper from pg_roles where rolname = current_user),
finding (is_error, message, name) as (
    select true, 'The source needs wal_level = logical and a restart. Current value', current_setting('wal_level')
        where current_setting('wal_level') <> 'logical'
    union all select true, 'The source is a standby; import from the primary of database', current_database() where pg_is_in_recovery()
    union all select true, 'The cluster must be upgraded to the version of the source', current_setting('server_version')
        where current_setting('server_version_num')::integer / 10000 > $1
    union all select true, 'The source has no free replication slot; raise max_replication_slots. Current value', current_setting('max_replication_slots')
        from pg_replication_slots having count(*) >= current_setting('max_replication_slots')::integer
    union all select true, 'These extensions must be installed on every node', extname from pg_extension
        where extname <> all ($2::text[] || '{pglogical, synapsedb}'::text[])
    union all select true, 'These tables need a primary key as their replica identity, or ALTER TABLE ... REPLICA IDENTITY FULL', name from t
        where relreplident <> 'f' and not exists (select from pg_index where indexrelid = pg_get_replica_identity_index(t.oid) and indisprimary)
    union all select true, 'These tables have a key with a generated column, which is not replicated', name from t
        join pg_index on indrelid = t.oid and indisprimary join pg_attribute on attrelid = t.oid and attnum = any (indkey) and attgenerated <> ''
    union all select true, 'Publishing these tables would stop their updates, because REPLICA IDENTITY FULL includes a generated column; '
        'use a primary key as their replica identity', name from t
        where current_setting('server_version_num')::integer >= 180000 and relreplident = 'f'
            and exists (select from pg_attribute where attrelid = t.oid and attgenerated <> '' and not attisdropped)
    union all select true, 'The role must be a superuser or own these tables', name from t where not pg_has_role(relowner, 'usage')
    union all select true, 'The role needs BYPASSRLS for these tables', name from t where row_security_active(t.oid)
    union all select true, 'The role needs the CREATE privilege on database', current_database()
        where not has_database_privilege(current_database(), 'create')
    union all select false, 'The cutover cannot stop the writes of these subscriptions; disable them before it', subname
        from pg_subscription join pg_database d on d.oid = subdbid where datname = current_database() and subenabled
    union all select false, 'Before the cutover, disable the subscriptions of extension', extname from pg_extension where extname = 'pglogical'
    union all select false, 'Passwords of roles are not copied, because this role is not a superuser', current_user from me where not rolsuper
    union all select false, 'Large objects are copied while writes are paused at the cutover. Count', count(*)::text
        from pg_largeobject_metadata having count(*) > 0
    union all select false, 'The rows of unlogged tables are not copied', oid::regclass::text from pg_class
        where relkind = 'r' and relpersistence = 'u' and relnamespace::regnamespace::text <> 'synapsedb'
    union all select false, 'Refresh these materialized views after the cutover', oid::regclass::text from pg_class where relkind = 'm'
    union all select false, 'The rows of the configuration tables of extensions are not copied', unnest(extconfig)::regclass::text from pg_extension
    union all select false, 'The cluster sorts text by collation ' || $3 || '. Collation of the source', datcollate from pg_database
        where datname = current_database() and datcollate <> $3)
select is_error, message, array_agg(name order by name) from finding group by 1, 2 order by 1 desc, 2
