-- The database with the oldest unfrozen transaction ID, and the replication slot with the oldest transaction ID.
select d.datname::text, d.age::bigint, s.slot_name::text, coalesce(s.age, 0)::bigint,
    pg_catalog.current_setting('autovacuum_freeze_max_age')::bigint
from (select datname, pg_catalog.age(datfrozenxid) from pg_catalog.pg_database where datconnlimit <> -2 order by 2 desc, 1 limit 1) d
left join (
    select slot_name, greatest(pg_catalog.age(xmin), pg_catalog.age(catalog_xmin)) as age from pg_catalog.pg_replication_slots
    where coalesce(xmin, catalog_xmin) is not null and wal_status is distinct from 'lost' order by 2 desc, 1 limit 1) s on true
