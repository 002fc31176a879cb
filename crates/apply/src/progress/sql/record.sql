-- Records the verified progress $2 of origin $1 with the horizon $3, and deletes the records of dropped origins. The commit can be
-- asynchronous, because the previous record remains true.
with obsolete as (
    delete from synapsedb.verified_progress where origin in (
        select origin from synapsedb.verified_progress
        where origin <> $1 and origin not in (select roname from pg_catalog.pg_replication_origin) for update skip locked))
insert into synapsedb.verified_progress
select $1, $2::text::pg_lsn, $3::bigint from pg_catalog.set_config('synchronous_commit', 'off', true)
on conflict (origin) do update set lsn = excluded.lsn, horizon = excluded.horizon
