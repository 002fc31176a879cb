-- For each partially stored table, or those in $1: the database, the shards that this node lacks, and the branch that exports them.
select d.oid, ~l.stored, jsonb_build_object('tables', array[p.relation::text], 'formats', array[coalesce(p.format, 0)],
    'export', jsonb_build_object('names', c.names,
    'entry', jsonb_build_object('relation', p.relation::oid, 'columns', c.numbers, 'secret', a.secret,
        'position', pg_current_wal_insert_lsn() - '0/0')))::text
from synapsedb.placement p, synapsedb.local_shards(p.relation) l, synapsedb.stored_columns(p.relation) c, synapsedb.shard_archive a, pg_database d
where d.datname = current_database() and p.relation::oid = any ($1::oid[]) is not false
