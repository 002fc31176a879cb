-- Whether this node has applied the files $1, and the first of their changes that it has quarantined. A change belongs to a
-- file if it committed together with one of its history rows, or if it is DDL that ran while that part of the file did.
with part as (
    select name, node, is_complete, started_at, finished_at,
        greatest(pg_catalog.pg_xact_commit_timestamp(xmin), finished_at) as committed_at
    from synapsedb.migration where name = any ($1::text[]))
select (select pg_catalog.count(distinct name) from part where is_complete) = pg_catalog.cardinality($1::text[])
        and not exists (select from synapsedb.pending_ddl d
            join part p on d.origin = p.node and d.commit_time between p.started_at and p.committed_at),
    (select pg_catalog.format('a change of %s (ID %s): %s', coalesce(p.name, 'the history'), q.id, pg_catalog.left(q.reason, 300))
        from synapsedb.quarantine q
        left join part p on q.origin = p.node
            and q.commit_time between case q.kind when 'ddl' then p.started_at else p.finished_at end and p.committed_at
        where p.name is not null or (q.schema_name, q.table_name) = ('synapsedb', 'migration')
        order by q.id limit 1)
