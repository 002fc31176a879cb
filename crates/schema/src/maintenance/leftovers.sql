-- The invalid indexes that an interrupted REINDEX CONCURRENTLY has left, as qualified names.
select pg_catalog.format('%I.%I', n.nspname, c.relname)
from pg_catalog.pg_index i
join pg_catalog.pg_class c on c.oid = i.indexrelid
join pg_catalog.pg_namespace n on n.oid = c.relnamespace
where not i.indisvalid and c.relname ~ '_cc(new|old)[0-9]*$'
    and not exists (select from pg_catalog.pg_stat_progress_create_index p where p.relid = i.indrelid)
