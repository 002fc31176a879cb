-- Whether changes that may concern table $1.$2 are quarantined, and whether it has TOAST values or a policy. The origin
-- of an undecodable row lacks nothing.
select exists (select from synapsedb.quarantine
        where ((schema_name, table_name) = ($1, $2) or local_relation = target) and kind <> 'undecodable'),
    exists (select from synapsedb.policy where (schema_name, table_name) = ($1, $2))
        -- pg_relation_size() would wait for a lock.
        or exists (select from pg_catalog.pg_class where oid = target
            and (pg_catalog.pg_stat_file(pg_catalog.pg_relation_filepath(reltoastrelid), true)).size > 0)
from synapsedb.relation_oid($1, $2) as target
