-- The columns that an index depends on. If one of them is generated, all columns count.
with read as (
    select a.attname, a.attgenerated, a.attnum = any (x.indkey) or exists (
        select from pg_catalog.pg_depend d
        where (d.classid, d.objid) = ('pg_catalog.pg_class'::pg_catalog.regclass, x.indexrelid)
            and (d.refobjid, d.refobjsubid) = (a.attrelid, a.attnum)) as is_read
    from pg_catalog.pg_index x join pg_catalog.pg_attribute a on a.attrelid = x.indrelid
    where x.indrelid = pg_catalog.to_regclass(pg_catalog.format('%I.%I', $1::text, $2::text))
        and x.indexrelid = pg_catalog.to_regclass(pg_catalog.format('%I.%I', $1::text, $3::text))
)
select attname from read where is_read or exists (select from read where is_read and attgenerated <> '')
