-- The GIDs in $1 that this node has not committed. The subquery keeps a cached plan on the index.
select wanted from pg_catalog.unnest($1::text[]) wanted
where not exists (select from synapsedb.global_commit where gid = wanted offset 0)
