-- Begins the transaction of a lock session, and returns rows like synapsedb.begin_vote().
begin;
set local application_name = 'synapsedb locks';
select pg_catalog.pg_current_xact_id()::text, '0';
select roident::text, roname::text from pg_catalog.pg_replication_origin
