-- Begins a vote. The first row has its transaction ID and the ID before which rows came with the copy of another server.
-- The other rows are the replication origins of the cluster.
begin;
set constraints all deferred;
insert into synapsedb.global_commit (gid, xid) values ({gid}, pg_catalog.pg_current_xact_id())
    returning xid::text, coalesce((select before_xid::text from synapsedb.inherited i order by i.before_xid desc limit 1), '0');
select roident::text, roname from pg_catalog.pg_replication_origin
