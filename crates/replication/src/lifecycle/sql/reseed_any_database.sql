-- The tables and sequences that prevent an automatic reseed on any member. seed_sequences.sql may skip one round of
-- blocks, and needs a block in the next round.
(select pg_catalog.format('table %s is excluded from verification', relation::pg_catalog.regclass)
    from synapsedb.excluded_relations() relation limit 1)
union all
(select pg_catalog.format('table %I.%I differs between the nodes', schema_name, table_name)
    from synapsedb.differing_table limit 1)
union all
(select pg_catalog.format('sequence %I.%I has too few values left to skip a range', n.nspname, c.relname)
    from pg_catalog.pg_sequence q
    join pg_catalog.pg_class c on c.oid = q.seqrelid and c.relpersistence = 'p'
    join pg_catalog.pg_namespace n on n.oid = c.relnamespace and n.nspname not in ('synapsedb', 'pg_catalog')
    left join synapsedb.sequence k on k.sequence = q.seqrelid
    cross join lateral (
        select sequence_stride * synapsedb.block_length(q, sequence_stride) * q.seqincrement from synapsedb.node) r (round)
    where exists (
        select from (
            values (pg_catalog.pg_sequence_last_value(c.oid)), (k.high), (q.seqstart + round - q.seqincrement)
            union all
            select upto from synapsedb.sequence_taken where (schema_name, sequence_name) = (n.nspname, c.relname)
        ) taken (value)
        where value + 2 * round not between q.seqmin and q.seqmax)
    limit 1)
