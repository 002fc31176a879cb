-- A row if the name still belongs to the role with this OID.
select from pg_catalog.pg_roles where rolname = $1 and oid = $2
