-- The index of role $1 on table $2 that has the name $3, if that is not empty, and is not among the indexes $4; whether it is valid.
select i.indexrelid::pg_catalog.regclass::text, i.indisvalid
from pg_catalog.pg_index i join pg_catalog.pg_class c on c.oid = i.indexrelid join pg_catalog.pg_roles r on r.rolname = $1::text
where i.indrelid = $2::oid and ($3::text = '' or c.relname = $3::text::name) and i.indexrelid <> all ($4::oid[])
    and pg_catalog.pg_has_role(r.oid, c.relowner, 'member')
    and not exists (select from pg_catalog.pg_stat_progress_create_index p where p.index_relid = i.indexrelid)
order by i.indexrelid
limit 1
