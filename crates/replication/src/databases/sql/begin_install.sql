-- Begins the transaction that installs the internal schema. The agent must not use objects that an ordinary role has prepared.
begin;
set session_replication_role = replica;
-- The same functions have been checked in the main database.
set local check_function_bodies = off;
create schema if not exists synapsedb;
do $check$
begin
    if not (select r.rolsuper from pg_namespace n join pg_roles r on r.oid = n.nspowner where n.nspname = 'synapsedb') then
        raise exception 'the schema name "synapsedb" is reserved; rename that schema';
    end if;
end
$check$
