-- What prevents an import from this server, or deserves a warning. Each message is followed by the names that it concerns.
-- $1 is the cluster's major version, $2 its available extensions, and $3 the tables to import.
with t as (
    select c.*, name from unnest($3::text[]) name join pg_class c on c.oid = name::regclass),
db as (
    select * from pg_database where datname = current_database()),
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
    union all select true, 'The role must be a superuser or own these tables', oid::regclass::text from pg_class
        where oid in (select oid from t union select pg_partition_ancestors(oid) from t) and not pg_has_role(relowner, 'usage')
    union all select true, 'The role needs the SELECT privilege on', oid::regclass::text from pg_class c
        where (oid in (select oid from t) or relkind = 'S' and relpersistence <> 't') and not has_table_privilege(oid, 'select')
            and not exists (select from pg_depend where (classid, objid, deptype) = (c.tableoid, c.oid, 'e'))
    union all (select true, 'The role needs the SELECT privilege on', 'large object ' || oid from pg_largeobject_metadata, me
        where not rolsuper and not current_setting('lo_compat_privileges')::boolean
            and not exists (select from aclexplode(coalesce(lomacl, acldefault('L', lomowner)))
                where privilege_type = 'SELECT' and (grantee = 0 or pg_has_role(grantee, 'usage'))) limit 1000)
    union all select true, 'The schema name synapsedb is reserved; move these tables', relname from pg_class
        where relnamespace = to_regnamespace('synapsedb') and relkind = 'r'
    union all select true, 'The import would count as a synchronous standby; replace the * in synchronous_standby_names', setting
        from current_setting('synchronous_standby_names') setting where setting like '%*%'
    union all select true, 'The role needs BYPASSRLS for these tables', name from t where row_security_active(t.oid)
    union all select true, 'The role needs the CREATE privilege on database', current_database()
        where not has_database_privilege(current_database(), 'create')
    union all select false, 'The cutover cannot stop the writes of these subscriptions; disable them before it', subname
        from pg_subscription join db on db.oid = subdbid where subenabled
    union all select false, 'Before the cutover, disable the subscriptions of extension', extname from pg_extension where extname = 'pglogical'
    union all select false, 'Large objects are copied while writes are paused at the cutover. Count', count(*)::text
        from pg_largeobject_metadata having count(*) > 0
    union all select false, 'The rows of unlogged tables are not copied', oid::regclass::text from pg_class
        where relkind = 'r' and relpersistence = 'u' and relnamespace::regnamespace::text <> 'synapsedb'
    union all select false, 'Refresh these materialized views after the cutover', oid::regclass::text from pg_class where relkind = 'm'
    union all select false, 'The rows of the configuration tables of extensions are not copied', unnest(extconfig)::regclass::text from pg_extension
    union all select false, 'These triggers would fire again in the cluster while changes stream; disable them there until the cutover',
        format('%I on %s', tgname, name) from t join pg_trigger on tgrelid = t.oid where tgenabled in ('A', 'R') and tgname !~ '^synapsedb_import_'
    union all select false, 'The import''s DDL fires these event triggers on both sides; disable those that write to tables', evtname
        from pg_event_trigger where evtenabled in ('O', 'A') and evtevent <> 'table_rewrite'
            and (evttags is null or evttags::text ~ 'PUBLICATION|SUBSCRIPTION|SCHEMA|SEQUENCE|FUNCTION|TRIGGER|ALTER TABLE|REFRESH')
    union all select false, 'These objects are not copied', object from (
        select 'publication ' || pubname from pg_publication where pubname !~ '^synapsedb_import_'
        union select 'replication slot ' || slot_name from pg_replication_slots
            where database = current_database() and slot_name !~ '^synapsedb_import_'
        union select 'subscription ' || subname from pg_subscription join db on db.oid = subdbid
        union select 'tablespace ' || spcname from pg_tablespace where oid in (select reltablespace from pg_class) and spcname !~ '^pg_'
        union select 'invalid index ' || oid::regclass from pg_index join pg_class on oid = indexrelid where not indisvalid and relkind = 'i'
        union select format('the options of the user mapping for %s on %s', usename, srvname) from pg_user_mappings, me
            where umoptions is null and not rolsuper) objects (object)
    union all select false, 'These restrictions of the database are not copied', restriction from db, lateral (
        select format('REVOKE %s FROM PUBLIC', privilege) from unnest(array['CONNECT', 'TEMPORARY']) privilege
            where not has_database_privilege('public', db.oid, privilege)
        union all select 'CONNECTION LIMIT ' || datconnlimit where datconnlimit >= 0) restrictions (restriction)
    union all select false, 'The cutover cannot end the open transactions of other roles without pg_signal_backend for', current_user
        where not pg_has_role('pg_signal_backend', 'usage')
    union all select false, 'A long copy can lose its replication slot because of', name from pg_settings
        where name in ('max_slot_wal_keep_size', 'idle_replication_slot_timeout') and setting <> boot_val
    union all select false, 'The copy waits until these prepared transactions end', gid from pg_prepared_xacts)
select is_error, message, array_agg(name order by name) from finding group by 1, 2 order by 1 desc, 2
