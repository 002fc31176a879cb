-- The users' objects, or those with the names $1: name, catalog, OID, a hash of name and definition, and whether the object
-- is in a state that only this node has.
with unstable (class, object) as (
    -- An index that is being built or dropped concurrently, or whose repair by REINDEX has not been published yet.
    select c.tableoid, c.oid from pg_catalog.pg_index i join pg_catalog.pg_class c on c.oid = i.indexrelid
        where c.relkind = 'i' and not i.indisvalid
    union
    select 'pg_catalog.pg_class'::pg_catalog.regclass, pg_catalog.to_regclass(name) from synapsedb.invalid_index
    union
    select 'pg_catalog.pg_class'::pg_catalog.regclass, inhrelid from pg_catalog.pg_inherits where inhdetachpending
    union
    -- An object that uses a temporary type is local to its session.
    select d.classid, d.objid from pg_catalog.pg_namespace n
        join pg_catalog.pg_type t on t.typnamespace = n.oid
        join pg_catalog.pg_depend d on (d.refclassid, d.refobjid) = (t.tableoid, t.oid)
        where n.nspname ~ '^pg_temp_')
select name, class, object, ('x' || pg_catalog.left(pg_catalog.md5(name || definition), 16))::bit(64)::bigint, is_unstable
from (
    select i.type || ' ' || i.identity as name, o.class, o.object, u.object is not null as is_unstable,
        case when u.object is null then synapsedb.full_definition(o)::text else '' end as definition
    from synapsedb.schema_object o
    cross join lateral pg_catalog.pg_identify_object(o.class, o.object, 0) i
    left join unstable u on (u.class, u.object) = (o.class, o.object)
    -- An object that was dropped during the query has no identity.
    where i.identity is not null and ($1::text[] is null or i.type || ' ' || i.identity = any ($1))) objects
