-- Allows process $1, and no other, to record file $2 with checksum $3 for job $4.
with others as (delete from synapsedb.migration_session where pid <> $1::bigint)
insert into synapsedb.migration_session
    select pid, backend_start, $2, $3, $4, pg_catalog.clock_timestamp() from pg_catalog.pg_stat_activity where pid = $1::bigint
on conflict (pid) do update set (backend_start, name, checksum, job, started_at)
    = (excluded.backend_start, excluded.name, excluded.checksum, excluded.job, excluded.started_at)
