-- Deletes the committed lock requests, and the records of table locks that lock_table() no longer reads.
with requests as (delete from synapsedb.lock_request)
delete from synapsedb.table_lock where ctid = any (array(
    select place from (select ctid as place, relation, pg_catalog.row_number() over (partition by relation order by ended_at desc) as n
        from synapsedb.table_lock) numbered
    where n > 10 or not exists (select from pg_catalog.pg_class where oid = relation)))
