-- The recorded version of the schema, and a digest of the checksums of its scripts ($1) and of what they depend on or create.
with member as (
    select classid, objid from pg_catalog.pg_depend
    where (refclassid, refobjid, deptype) = ('pg_catalog.pg_extension'::pg_catalog.regclass, 16383, 'e'))
select (select extversion from pg_catalog.pg_extension where oid = 16383),
    pg_catalog.left(pg_catalog.encode(pg_catalog.sha256(pg_catalog.textsend(row(
        $1::bigint[],
        pg_catalog.current_setting('server_version_num')::integer / 10000,
        (select pg_catalog.count(*) from member),
        -- The DDL of partially stored tables replaces definition_digests().
        (select pg_catalog.sum(pg_catalog.hashtext(p.prosrc)) from member m join pg_catalog.pg_proc p on p.oid = m.objid
            where m.classid = 'pg_catalog.pg_proc'::pg_catalog.regclass and p.proname <> 'definition_digests'),
        -- Dumps contain the privileges that have changed since hide.sql.
        (select pg_catalog.sum(pg_catalog.hashtext(acl::text)) from member join (
            select tableoid, oid, nspacl from pg_catalog.pg_namespace
            union all select tableoid, oid, relacl from pg_catalog.pg_class
            union all select tableoid, oid, proacl from pg_catalog.pg_proc) o (classid, objid, acl) using (classid, objid)),
        array(select (evtname, evtenabled = 'O', evttags) from pg_catalog.pg_event_trigger
            where evtname ~ '^!?synapsedb_' order by evtname),
        (select pg_catalog.to_jsonb(p) - 'oid' from pg_catalog.pg_publication p where pubname = 'synapsedb'),
        pg_catalog.to_regnamespace('pglogical') is null
            and exists (select from pg_catalog.pg_available_extensions where name = 'pglogical'))::text)), 'hex'), 16)
