-- The workers' replication origins for the incarnation to which $1 belongs.
select roname from pg_catalog.pg_replication_origin where pg_catalog.starts_with(roname, $1 || '_w') order by roname
