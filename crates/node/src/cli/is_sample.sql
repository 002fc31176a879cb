-- Whether the sample tables still have their original columns.
select coalesce(pg_catalog.string_agg(a.attname, ' ' order by c.relname, a.attnum), '')
    = 'id user_id product_name amount created_at id username email created_at'
from pg_catalog.pg_class c join pg_catalog.pg_attribute a on a.attrelid = c.oid and a.attnum > 0 and not a.attisdropped
where c.oid in (pg_catalog.to_regclass('public.users'), pg_catalog.to_regclass('public.orders'))
