-- The relations that a lock applies to, with the estimated size of each and its partitions. This locks none of them.
with recursive named as (select pg_catalog.to_regclass({name})::pg_catalog.oid as oid),
locked (oid) as (
    select oid from named where {target} = 'itself'
    union
    select i.indrelid from pg_catalog.pg_index i join named on i.indexrelid = named.oid where {target} = 'parent'
    union
    select h.inhparent from pg_catalog.pg_inherits h join named on h.inhrelid = named.oid
        join pg_catalog.pg_class c on c.oid = named.oid and c.relispartition and c.relkind in ('r', 'p')
        where {target} = 'parent'
    union
    select case k.conrelid when named.oid then k.confrelid else k.conrelid end
        from pg_catalog.pg_constraint k join named on named.oid in (k.conrelid, k.confrelid)
        where {target} = 'foreign keys' and k.contype = 'f' and ({key} = '' or (k.conrelid = named.oid and k.conname = {key})
            or exists (select from pg_catalog.pg_attribute a where a.attrelid = named.oid and a.attname = {key}
                and a.attnum = any (case k.conrelid when named.oid then k.conkey else k.confkey end)))),
family (root, oid) as (
    select oid, oid from locked
    union
    select root, h.inhrelid from family join pg_catalog.pg_inherits h on h.inhparent = family.oid)
select pg_catalog.format('%I.%I', n.nspname, r.relname),
    pg_catalog.sum(greatest(c.relpages, 0)::bigint + coalesce(toast.relpages, 0)) * pg_catalog.current_setting('block_size')::bigint
from family
join pg_catalog.pg_class r on r.oid = family.root
join pg_catalog.pg_namespace n on n.oid = r.relnamespace
join pg_catalog.pg_class c on c.oid = family.oid
left join pg_catalog.pg_class toast on toast.oid = c.reltoastrelid
group by 1
order by 1
