-- For each additional database: the position of its slot, whether a replacement slot is left over, whether a client is
-- writing or waits for the DDL lock, and the version of its rows in the shared catalogs if that has changed.
-- A slot that is no older than the main slot $1 is held back by a transaction, so that replacing it would not help freezing.
with slot as materialized (select * from pg_catalog.pg_replication_slots where wal_status <> 'lost')
select r.oid, s.confirmed_flush_lsn::text as confirmed,
    $1 || '_d' || r.id || '_next' in (select slot_name from slot) as has_next_slot,
    (xid_lag > least(freeze_age / 10, 100000)) is true as delays_freezing,
    (xid_lag > freeze_age / 2) is true as prevents_freezing,
    r.oid in (
        select datid from pg_catalog.pg_stat_get_activity(null)
        where backend_type = 'client backend' and (backend_xid is not null or wait_event = 'PgSleep')
            and application_name not like 'synapsedb %'
            -- VACUUM and ANALYZE have nothing to replicate, but their commits can wait.
            and (state = 'active' and xact_start >= query_start and wait_event is distinct from 'SyncRep'
                and query ~* '^[[:space:]]*(vacuum|analy[sz]e)[^;]*[;[:space:]]*$') is not true
        union all select dbid from pg_catalog.pg_prepared_xact()) is true as is_written,
    nullif(pg_catalog.concat(d.xmin, '/', properties), r.shared_version) as version,
    (pg_catalog.split_part(r.shared_version, '/', 2) not in ('', properties)) is true as has_new_properties
from synapsedb.database r join pg_catalog.pg_database d using (oid) left join slot s on s.slot_name = $1 || '_d' || r.id
cross join lateral (
    select pg_catalog.age(s.catalog_xmin) - (select pg_catalog.age(catalog_xmin) from slot where slot_name = $1) as xid_lag,
        pg_catalog.current_setting('autovacuum_freeze_max_age')::int as freeze_age) ages
cross join pg_catalog.concat_ws(' ', pg_catalog.hashtext(row(d.datdba, d.datacl, d.datconnlimit, d.datistemplate)::text),
    (select pg_catalog.sum(xmin::text::bigint) from pg_catalog.pg_db_role_setting where setdatabase = r.oid),
    (select pg_catalog.sum(xmin::text::bigint) from pg_catalog.pg_shdescription where objoid = r.oid)) properties
where r.id is not null
