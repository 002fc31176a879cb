-- The position of the record that reports the rollback of prepared transaction $2 of node $1; no row if it is finished.
-- The record belongs to no term, and no commit has its odd position. An interrupted attempt may have written it.
with prepared as (select prepared from pg_catalog.pg_prepared_xacts where transaction::text = $2),
existing as (
    select o.commit_lsn from synapsedb.orphan o join prepared p on p.prepared = o.commit_time
    where o.node = $1 and o.term = 0 and o.reason = $3 and not o.dismissed
    limit 1
),
inserted as (
    insert into synapsedb.orphan (node, commit_lsn, commit_time, term, acknowledged, outcome, reason, changes)
    select $1, pg_catalog.pg_current_wal_insert_lsn() + 1, prepared, 0, true, 'discarded', $3, 0
    from prepared where not exists (select from existing)
    returning commit_lsn
)
select commit_lsn::text from existing union all select commit_lsn::text from inserted
