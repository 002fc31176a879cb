-- The tables of the quarantined rows of an origin ($1, incarnation $2, up to LSN $3), by their OIDs on that origin, with the
-- quarantine entries of each. The OID follows the first byte of a Relation message. A TRUNCATE of one table has 10 bytes.
select ('x' || pg_catalog.encode(pg_catalog.substr(relation, 2, 4), 'hex'))::bit(32)::bigint::oid, pg_catalog.array_agg(id)
from synapsedb.quarantine q
where (origin, incarnation) = ($1, $2) and commit_lsn <= $3::text::pg_lsn and pg_catalog.length(relation) > 5
    and schema_name <> 'synapsedb' and (kind <> 'truncate' or pg_catalog.length(message) = 10)
    -- A table that is older than the row and still exists here was dropped on the origin only.
    and not exists (
        select from pg_catalog.pg_type t join pg_catalog.pg_namespace n on n.oid = t.typnamespace
        where (n.nspname, t.typname) = (q.schema_name::name, q.table_name::name)
            and coalesce(pg_catalog.pg_xact_commit_timestamp(t.xmin), '-infinity') <= q.commit_time)
group by 1
