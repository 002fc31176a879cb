-- The checks, unique indexes and generated columns of the tables $1 whose expressions can depend on the time or on settings.
-- Each has statements that return a row that the import cannot reproduce, and leave a read-only transaction open.
with object (relation, name, is_constraint, tree, sql) as (
    select conrelid, format('check %I', conname), true, conbin::text,
        format('select from only %s where not (%s)', conrelid::regclass, pg_get_expr(conbin, conrelid))
    from pg_constraint where contype = 'c' and convalidated
    union all select indrelid, format('index %s', indexrelid::regclass), true, concat(indexprs, indpred),
        format('select from only %s where (%s) and num_nulls(%s) = 0 group by row(%3$s)::text collate "C" having count(*) > 1',
            indrelid::regclass, coalesce(pg_get_expr(indpred, indrelid), 'true'),
            (select string_agg(pg_get_indexdef(indexrelid, n, false), ', ') from generate_series(1, indnkeyatts) n))
    from pg_index where indisunique and indisvalid and num_nulls(indexprs, indpred) < 2
    union all select adrelid, format('column %I', attname), false, adbin::text,
        format('select from only %s where row(%I)::text <> row((%s)::%s)::text',
            adrelid::regclass, attname, pg_get_expr(adbin, adrelid), format_type(atttypid, atttypmod))
    from pg_attrdef join pg_attribute on (attrelid, attnum) = (adrelid, adnum) where attgenerated = 's')
select format('%s of %s', name, relation::regclass),
    format('begin read only; set local statement_timeout = 10000; set local max_parallel_workers_per_gather = 0; '
        'set local enable_indexscan = off; set local enable_bitmapscan = off; set local constraint_exclusion = off; '
        'set local role %s; %s limit 1', relowner::regrole, sql),
    -- A function that reads tables can return another result during the copy.
    is_constraint and can_read is not true as is_error
from object join pg_class c on c.oid = relation, lateral (
    select bool_or(is_users or provolatile <> 'i'), bool_or(is_users and provolatile <> 'i')
    from regexp_matches(tree, 'funcid (\d+)', 'g') id join pg_proc p on p.oid = id[1]::oid join pg_language l on l.oid = prolang,
        lateral (select p.oid >= 16384 and lanname not in ('c', 'internal')) u (is_users)) calls (can_vary, can_read)
where relation in (select unnest($1::text[])::regclass) and (can_vary or tree ~ 'SQLVALUEFUNCTION|COERCEVIAIO')
order by relpages, 1
