-- The tables whose rows a backup contains, each with the query that counts them. That query returns no row if the table
-- has changed since the snapshot, because TRUNCATE and ALTER TABLE are not MVCC-safe.
select name, format(
    'select count(*), coalesce(sum(hashtextextended(row(%s)::text collate "C", 0)), 0)::text from only %s t
     having pg_relation_filenode(%L) = %s and %s',
    columns, name, name, c.relfilenode, coalesce(unchanged, 'true')),
    -- Whether the owner can count the rows; the snapshot would not show user code that is added later. Null in a backup of a
    -- release that cannot run statements as owners.
    case when to_regproc('synapsedb.as_owner') is not null then c.relkind = 'm' or not c.relforcerowsecurity
        and has_table_privilege(c.relowner, c.oid, 'select') and has_schema_privilege(c.relowner, n.oid, 'usage') end
from pg_class c
join pg_namespace n on n.oid = c.relnamespace
cross join format('%I.%I', n.nspname, c.relname) name
cross join lateral (
    select string_agg('t.' || quote_ident(attname), ', ' order by attnum) as columns,
        string_agg(format('(pg_identify_object_as_address(%s, %s, %s)).object_names[3] = %L', c.tableoid, c.oid, attnum, attname),
            ' and ') as unchanged
    from pg_attribute where attrelid = c.oid and attnum > 0 and not attisdropped and attgenerated <> 'v') a
where c.relkind in ('r', 'm') and c.relispopulated and c.relpersistence = 'p'
    and n.nspname !~ '^pg_' and n.nspname not in ('information_schema', 'synapsedb')
order by 1
