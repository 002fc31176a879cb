-- Raises a violation that a replica has found. The detail is empty unless the role can read the whole table.
do $raise$
declare
    path constant pg_catalog.text := pg_catalog.set_config('search_path', 'pg_catalog, pg_temp', true);
    failure constant pg_catalog.json := convert_from(decode('$1', 'hex'), 'UTF8');
    violation constant pg_catalog.json := failure -> 'violation';
begin
    raise using errcode = failure ->> 'sqlstate', message = failure ->> 'message', schema = violation ->> 'schema',
        table = violation ->> 'table', constraint = violation ->> 'constraint',
        detail = concat((select violation ->> 'detail' from pg_class c join pg_namespace n on n.oid = relnamespace
            where (nspname, relname) = (violation ->> 'schema', violation ->> 'table')
                and not relrowsecurity and has_table_privilege(c.oid, 'select')));
end
$raise$
