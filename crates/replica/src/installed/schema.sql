-- The internal schema and its basic tables. The script is idempotent.
create schema if not exists synapsedb;

-- ADD COLUMN IF NOT EXISTS and CREATE OR REPLACE VIEW take an exclusive lock even if they change nothing, and would wait for
-- every open transaction that has run DDL. These two lock only when there is something to change.
create or replace procedure synapsedb.ensure_column(relation regclass, name text, type regtype)
language plpgsql set search_path = pg_catalog, pg_temp as $column$
begin
    if not exists (select from pg_attribute where attrelid = relation and attname = name) then
        execute format('alter table %s add column %I %s', relation, name, type);
    end if;
end
$column$;

create or replace procedure synapsedb.ensure_view(name text, query text)
language plpgsql set search_path = pg_catalog, pg_temp as $view$
begin
    if to_regclass(name) is null then
        execute format('create view %s as %s', name, query);
        return;
    end if;
    execute 'create view synapsedb.candidate_view as ' || query;
    if pg_get_viewdef(to_regclass(name)) is distinct from pg_get_viewdef(to_regclass('synapsedb.candidate_view')) then
        execute format('create or replace view %s as %s', name, query);
    end if;
    drop view synapsedb.candidate_view;
end
$view$;
revoke all on procedure synapsedb.ensure_column(regclass, text, regtype), synapsedb.ensure_view(text, text) from public;

-- Whether the xmin of a visible row is the current transaction or one of its subtransactions. A comparison of the IDs is not
-- sufficient: a frozen row keeps its xmin, which can be any number after transaction ID wraparound.
create or replace function synapsedb.is_own_xid(writer xid) returns boolean language plpgsql
set search_path = pg_catalog, pg_temp as $own$
declare
    own constant bigint := pg_current_xact_id_if_assigned()::text::bigint;
    distance constant bigint := (writer::text::bigint - own) & 4294967295;
begin
    if distance between 1 and 100000000 then
        -- A visible row of a transaction in progress belongs to a subtransaction of this one.
        begin
            return pg_xact_status((own + distance)::text::xid8) = 'in progress';
        exception when invalid_parameter_value then
            return false;
        end;
    end if;
    return coalesce(distance = 0, false);
end
$own$;

create table if not exists synapsedb.node (
    only_row boolean primary key default true check (only_row),
    node integer not null,
    cluster_id uuid not null,
    incarnation bigint not null,
    sequence_stride integer not null
);

-- The start value and increment that the user declared for each sequence.
create table if not exists synapsedb.sequence (
    sequence oid primary key,
    anchor bigint not null,
    increment bigint not null
);

-- Tables without a primary key whose replica identity was set to FULL automatically. It is reset when they get a key.
create table if not exists synapsedb.keyless (
    relation oid primary key
);

-- A unique number for a row that a user's statement inserts into an internal table. A sequence would change the
-- session's lastval(). Sessions have distinct process IDs, and each row of one session advances the WAL position.
create or replace function synapsedb.entry_number() returns bigint language sql volatile
    return ((pg_catalog.pg_current_wal_insert_lsn() - '0/0') % 2199023255552)::bigint * 4194304 + pg_catalog.pg_backend_pid();
revoke all on function synapsedb.entry_number() from public;

-- Carries DDL statements into the stream. Rows are deleted immediately, so the table is always empty. Any role could
-- forge a logical message, but only this schema's functions can write to this table.
create table if not exists synapsedb.ddl (
    id bigint generated always as identity primary key,
    payload text not null
);

-- On a copied server, the rows without a replication origin that precede `before_xid` were written by `node`. See the
-- decision record on join.
create table if not exists synapsedb.inherited (
    before_xid xid8 primary key,
    node integer not null
);

-- One replicated row per node, which the node's agent updates. The age of the row is the replication lag.
create table if not exists synapsedb.probe (
    node integer primary key,
    boot uuid not null,
    written_at timestamptz not null
);
do $options$
begin
    -- The lock would conflict with autovacuum.
    if (select reloptions[3] from pg_catalog.pg_class where oid = 'synapsedb.probe'::pg_catalog.regclass) is null then
        -- ANALYZE takes a transaction ID, and would count as a user's write.
        alter table synapsedb.probe
            set (autovacuum_vacuum_threshold = 20, fillfactor = 50, autovacuum_analyze_threshold = 2000000000);
    end if;
end
$options$;

grant usage on schema synapsedb to public;
grant select on synapsedb.probe, synapsedb.node, synapsedb.inherited to public;

-- The conflict policies of tables; the default is last_write_wins. Replicated like a user's table.
create table if not exists synapsedb.policy (
    schema_name text not null,
    table_name text not null,
    policy text not null,
    primary key (schema_name, table_name)
);
grant select on synapsedb.policy to public;
-- A replicated change must include the previous policy.
do $identity$
begin
    if (select relreplident from pg_catalog.pg_class where oid = 'synapsedb.policy'::pg_catalog.regclass) <> 'f' then
        alter table synapsedb.policy replica identity full;
    end if;
end
$identity$;

-- The conflicts that this node has resolved, with both rows and both writers. Not replicated.
create table if not exists synapsedb.conflict (
    id bigint generated always as identity primary key,
    at timestamptz not null default clock_timestamp(),
    schema_name text,
    table_name text,
    type text,
    resolution text,
    policy text,
    key jsonb,
    local_row jsonb,
    remote_row jsonb,
    local_node integer,
    local_lsn pg_lsn,
    local_time timestamptz,
    remote_node integer,
    remote_lsn pg_lsn,
    remote_time timestamptz,
    remote_vector jsonb,
    detail text
);
-- Identifies the row and the writes that a policy has resolved together, so that a restart does not resolve them again.
call synapsedb.ensure_column('synapsedb.conflict', 'settled', 'text');
-- The row that a unique conflict has deleted, until it is dismissed: the name and the exact text of each column, alternating.
call synapsedb.ensure_column('synapsedb.conflict', 'kept_row', 'text[]');
do $index$
begin
    -- IF NOT EXISTS would lock the table first.
    if pg_catalog.to_regclass('synapsedb.conflict_at') is null then
        create index conflict_at on synapsedb.conflict (at);
    end if;
    if pg_catalog.to_regclass('synapsedb.conflict_kept') is null then
        create index conflict_kept on synapsedb.conflict (id) where kept_row is not null;
    end if;
end
$index$;

-- Rows and statements of other nodes that could not be applied here. Not replicated.
create table if not exists synapsedb.quarantine (
    id bigint generated always as identity primary key,
    at timestamptz not null default clock_timestamp(),
    origin integer not null,
    incarnation bigint not null,
    commit_lsn pg_lsn not null,
    commit_time timestamptz not null,
    position integer not null,
    schema_name text,
    table_name text,
    kind text not null,
    old_row jsonb,
    new_row jsonb,
    statement text,
    relation bytea,
    message bytea,
    reason text not null,
    sqlstate text,
    attempts integer not null default 1
);

-- Converts a JSON object of strings to the table's column types, for display. Returns it unchanged if that fails.
create or replace function synapsedb.typed(schema_name text, table_name text, content text) returns jsonb
language plpgsql set search_path = pg_catalog, pg_temp as $typed$
declare
    result jsonb;
begin
    execute format('select jsonb_object_agg(e.key, e.value) from jsonb_each(to_jsonb(
        jsonb_populate_record(null::%I.%I, $1))) e where $1 ? e.key', schema_name, table_name)
        into result using content::jsonb;
    return result;
exception when others then
    return content::jsonb;
end
$typed$;

-- Aborts the transaction of an apply worker whose statement did not find the expected row.
create or replace function synapsedb.unmet() returns void language plpgsql set search_path = pg_catalog, pg_temp as $unmet$
begin
    raise exception 'the row is not as its writer saw it' using errcode = 'SY001';
end
$unmet$;
grant execute on function synapsedb.unmet() to public;

-- The database owner may read the conflict log and the quarantine.
grant select on synapsedb.conflict, synapsedb.quarantine to pg_database_owner;
