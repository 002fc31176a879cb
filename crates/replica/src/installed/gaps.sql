-- The parts of endpoint and global transactions that this node lacks. Not replicated, so a physical copy inherits it.

-- Both are null in the entries of earlier releases. The OID identifies the table after a rename.
call synapsedb.ensure_column('synapsedb.quarantine', 'is_gap', 'boolean');
call synapsedb.ensure_column('synapsedb.quarantine', 'local_relation', 'oid');

-- The gaps that have no quarantined change: a change was applied out of order. The IDs come from the quarantine's sequence.
-- Without a name, any table can be affected. Only earlier releases record the kind 'different'.
create table if not exists synapsedb.table_gap (
    id bigint primary key,
    local_relation oid,
    schema_name text,
    table_name text,
    kind text not null check (kind in ('retried', 'different')),
    may_repair boolean not null
);
-- The messages of the retried change, which identify the rows that may be repaired automatically.
call synapsedb.ensure_column('synapsedb.table_gap', 'relation', 'bytea');
call synapsedb.ensure_column('synapsedb.table_gap', 'message', 'bytea');

-- The TRUNCATE message for a single table has 10 bytes.
call synapsedb.ensure_view('synapsedb.gap', $gap$
    select id, local_relation, coalesce(n.nspname::text, schema_name) as schema_name,
        case when is_one_table then coalesce(c.relname::text, table_name) end as table_name, kind, sqlstate, may_repair
    from (
        select id, local_relation, schema_name, table_name, kind, sqlstate, kind <> 'ddl' as may_repair,
            kind <> 'truncate' or pg_catalog.length(message) = 10 as is_one_table
        from synapsedb.quarantine where is_gap
        union all
        select id, local_relation, schema_name, table_name, kind, null, may_repair, true from synapsedb.table_gap) g
    left join pg_catalog.pg_class c on c.oid = local_relation
    left join pg_catalog.pg_namespace n on n.oid = c.relnamespace
$gap$);
grant select on synapsedb.gap to pg_database_owner;

create or replace function synapsedb.relation_oid(schema_name text, table_name text) returns oid
language sql stable strict set search_path = pg_catalog, pg_temp as $oid$
    select to_regclass(format('%I.%I', schema_name, table_name))::oid
$oid$;
