-- One row if role $1, or a role that it can become, may drop, rename or copy database $2.
select from pg_catalog.pg_database d, pg_catalog.pg_roles r
where d.datname = $2::text and pg_catalog.pg_has_role($1::text::name, r.oid, 'member')
    and (r.oid = d.datdba or r.rolsuper or d.datistemplate and r.rolcreatedb)
limit 1
