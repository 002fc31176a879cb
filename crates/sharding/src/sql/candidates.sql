-- The input of synapsedb_core::shard::suggest: the columns that can be keys, and the pairs of columns of all foreign keys.
with reference as (
    select conrelid, child, confrelid, parent from pg_constraint, unnest(conkey, confkey) k (child, parent)
    where contype = 'f' and conparentid = 0
), candidate as (
    select c.oid, a.attnum, a.attname, d.key is not null as is_key
    from pg_class c join pg_namespace n on n.oid = c.relnamespace join pg_attribute a on a.attrelid = c.oid
    left join synapsedb.distribution d on d.relation = c.oid
    where c.oid >= 16384 and c.relkind in ('r', 'p') and not c.relispartition and a.attnum > 0 and case
        when d.key is not null then d.key = a.attnum
        when exists (select from pg_index i where i.indrelid = c.oid and i.indisunique and i.indkey[0] = a.attnum)
            -- A reference to a short list of values would fill only a few shards.
            or (c.oid, a.attnum) in (select conrelid, child from reference) and not exists (
                select from pg_stats s where (s.schemaname, s.tablename, s.attname) = (n.nspname, c.relname, a.attname)
                    and s.n_distinct between 1 and 15)
        then synapsedb.key_obstacle(c.oid, a.attnum) is null end
)
select json_build_array(
    array(select json_build_object('column', json_build_array(oid::regclass, attname), 'is_key', is_key,
        'bytes', 8192 + coalesce((select sum(pg_table_size(relid))::bigint from pg_partition_tree(oid)), pg_table_size(oid)),
        'needs_votes', exists (select from synapsedb.cross_shard_constraints(oid, jsonb_build_object(oid, attnum)) where kind = 'unique'))
        from candidate),
    array(select json_build_array(json_build_array(conrelid::regclass, c.attname), json_build_array(confrelid::regclass, p.attname))
        from reference join pg_attribute c on (c.attrelid, c.attnum) = (conrelid, child)
        join pg_attribute p on (p.attrelid, p.attnum) = (confrelid, parent)))::text
