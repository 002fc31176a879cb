-- Waits briefly until no transaction runs DDL. New ones queue behind this request, so a stream of them cannot starve it.
begin;
set local lock_timeout = '200ms';
lock table synapsedb.ddl_lock in exclusive mode
