-- The file of an empty copy of a table before and after a change; they differ if the change rewrites. The caller rolls back.
set local lock_timeout = '500ms';
set local statement_timeout = '5s';
create temporary table {copy} (like {table});
{earlier};
select pg_catalog.pg_relation_filenode('pg_temp.{copy}');
{change};
select pg_catalog.pg_relation_filenode('pg_temp.{copy}')
