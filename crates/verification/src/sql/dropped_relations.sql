-- Those of the OIDs $1 that no relation has.
select relation from pg_catalog.unnest($1::oid[]) relation
where not exists (select from pg_catalog.pg_class where oid = relation)
