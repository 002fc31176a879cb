-- What an agent creates in a new server, for psql.
create role synapsedb login createdb password '{verifier}';
alter role synapsedb set search_path = public;
create database synapsedb owner synapsedb;
\connect synapsedb
select 'create extension vector with schema public' from pg_available_extensions where name = 'vector' \gexec
set search_path = pg_catalog, pg_temp;
{schema}
-- Otherwise autovacuum would do this in every cluster.
reset lock_timeout;
select format('vacuum (analyze) %s', oid::regclass) from pg_class
    where relnamespace = 'pg_catalog'::regnamespace and relkind = 'r' \gexec
