-- Hands the global DDL lock to another node once DDL has ended here. New DDL queues behind this request, and cannot starve it.
begin;
set local lock_timeout = '200ms';
lock table synapsedb.ddl_lock in exclusive mode
