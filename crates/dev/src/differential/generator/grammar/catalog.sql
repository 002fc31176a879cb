-- The scenario's tables and columns as JSON objects with tags and attributes. Each attribute is a template, and does
-- not apply if it is null.
with tables as materialized (
    select c.* from pg_class c
    where relnamespace = (select current_schema()::regnamespace) and relkind in ('r', 'p')
        and exists (select from pg_attribute where attrelid = c.oid and attname = 'n' offset 0)
), unique_keys as materialized (
    select split_part(pg_get_indexdef(indexrelid), ' USING ', 2) as definition from pg_index
    where indrelid = any (array(select oid from tables)) and (indisunique or indisexclusion)
), columns as materialized (
    select a.*, relname, quote_ident(attname) as name, typname, is_unique, parent_value is not null as is_foreign,
        starts_with(attname, 'v_') as is_volatile,
        attname !~ '^v_' and attgenerated = '' as is_writable,
        case when attname = 'n' then '${new}' when attname = 'q' then '${0..99}'
            when attnotnull then value else format('${${15%%}null::%s | %s}', typname, value) end as value
    from tables t
    cross join lateral (select * from pg_attribute where attrelid = t.oid and attnum > 0 and not attisdropped offset 0) a
    cross join lateral (select
        (select typname from pg_type where oid = atttypid),
        -- An index of any table counts, because partitions and children share the column's name.
        exists (select from unique_keys where strpos(definition, attname) > 0),
        (select format('(select %I from %s order by hashint4(n + ${i}), 1 limit 1)', p.attname, confrelid::regclass)
            from pg_constraint join pg_attribute p on p.attrelid = confrelid and p.attnum = confkey[1]
            where conrelid = t.oid and contype = 'f' and conkey = array[a.attnum] order by conname limit 1)
        offset 0) facts (typname, is_unique, parent_value)
    cross join lateral coalesce(parent_value, format('(${value:%s})::%1$s', typname)) value
)
select json_build_object(
    'name', quote_ident(relname),
    'tags', concat_ws(' ',
        case when relkind = 'p' then 'partitioned' end,
        case when relispartition then 'partition' end,
        -- A partition, or a former one, accepts only some rows.
        case when relname ~ '_p' then 'bounded' end,
        case when exists (select from pg_inherits where inhrelid = t.oid) then 'child' end,
        case when relkind = 'p' or exists (select from pg_inherits where inhparent = t.oid) then 'parent' end,
        case when exists (select from pg_index where indrelid = t.oid and indisprimary) then 'keyed' end,
        case when exists (select from pg_index where indrelid = t.oid and (indisunique or indisexclusion)) then 'unique' end,
        case when exists (select from pg_index where indrelid = t.oid and not indimmediate) then 'deferrable' end,
        case when exists (select from pg_constraint where confrelid = t.oid) then 'referenced' end,
        case when exists (select from columns where attrelid = t.oid and attidentity <> '') then 'identity' end,
        case when exists (select from columns where attrelid = t.oid and attgenerated = 'v') then 'virtual' end),
    'columns', (select string_agg(name, ', ' order by attnum) from columns where attrelid = t.oid and is_writable),
    'values', (select string_agg(value, ', ' order by attnum) from columns where attrelid = t.oid and is_writable),
    'visible', (select string_agg(name, ', ' order by attnum) from columns where attrelid = t.oid and not is_volatile),
    'parent', (select min(inhparent::regclass::text) from pg_inherits where inhrelid = t.oid),
    'bound', pg_get_expr(relpartbound, t.oid),
    'primary_key', (select quote_ident(conname) from pg_constraint where conrelid = t.oid and contype = 'p'))
from tables t
union all
select json_build_object(
    'name', name,
    'table', quote_ident(relname),
    'data_type', typname,
    'tags', concat_ws(' ',
        case when is_volatile then 'volatile' end,
        case when is_writable then 'writable' end,
        case when attgenerated = 's' then 'stored' end,
        case when attgenerated = 'v' then 'virtual' end,
        case when attinhcount > 0 then 'inherited' end,
        case when attnotnull then 'required' end,
        case when is_unique then 'unique' end,
        case when is_foreign then 'foreign' end,
        case when exists (select from pg_constraint where conrelid = c.attrelid and contype in ('p', 'u')
            and conkey = array[attnum] and not condeferrable) then 'identifying' end),
    'type', typname,
    'value', value)
from columns c where attname not in ('n', 'q')
