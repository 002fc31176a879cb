((select synapsedb.selected_shards({number})) >> synapsedb.shard_of({row}.{key}) & 1 = 0
    or {hash} in (select synapsedb.selected_rows({number})
        union all select {other_hash} from {table} synapsedb_version
        where synapsedb_version.ctid = any ((select synapsedb.updated_rows({number}))::pg_catalog.tid[]))
    or not exists (select from {table} synapsedb_version where synapsedb_version.ctid = {row}.ctid offset 0))
