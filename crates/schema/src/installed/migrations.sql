-- The history of migrations. Each transaction of a file inserts one row, so the row and the changes commit together. Replicated.
create table if not exists synapsedb.migration (
    name text collate "C" not null,
    -- How many statements of the file are applied, and their checksum.
    statements integer not null,
    statements_checksum text not null,
    is_complete boolean not null,
    -- The checksum of the whole file.
    checksum text not null,
    job text not null,
    role text not null,
    node integer not null,
    started_at timestamptz not null,
    finished_at timestamptz not null,
    primary key (name, statements, is_complete)
);

-- The session that the agent has opened for a file. No other session can write the history.
create unlogged table if not exists synapsedb.migration_session (
    pid integer primary key,
    backend_start timestamptz not null,
    name text not null,
    checksum text not null,
    job text not null,
    started_at timestamptz not null
);

create or replace function synapsedb.record_migration(statements integer, statements_checksum text, is_complete boolean)
returns void language plpgsql security definer set search_path = pg_catalog, pg_temp as $record$
begin
    insert into synapsedb.migration
        select s.name, record_migration.statements, record_migration.statements_checksum, record_migration.is_complete, s.checksum,
            s.job, session_user, n.node, s.started_at, clock_timestamp()
        from synapsedb.migration_session s, synapsedb.node n, pg_stat_get_activity(pg_backend_pid()) a
        where (s.pid, s.backend_start) = (a.pid, a.backend_start);
    if not found then
        raise exception 'synapsedb.record_migration() can only be called by a migration job' using errcode = 'insufficient_privilege';
    end if;
    update synapsedb.migration_session set started_at = clock_timestamp() where pid = pg_backend_pid();
    -- A role that the file has created fires no event trigger.
    perform synapsedb.settle_globals_if_changed(true, false, false);
end
$record$;
grant execute on function synapsedb.record_migration(integer, text, boolean) to public;

grant select on synapsedb.migration to pg_database_owner;

-- How many statements of each script an import has run on this node. Not replicated.
create table if not exists synapsedb.import_progress (job text, script text, statements bigint not null, primary key (job, script));
