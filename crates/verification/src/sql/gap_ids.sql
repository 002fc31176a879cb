-- The gaps in table $1.$2, or without a table, up to ID $3; and the kind of each. The table's quarantined direct writes are
-- included, because a repair supersedes them too. This node's own undecodable rows wait for an operator.
select id, kind from synapsedb.gap
where id <= $3 and (table_name is null and $2::text is null or (schema_name, table_name) = ($1, $2))
union
select id, kind from synapsedb.quarantine
where id <= $3 and kind not in ('truncate', 'undecodable') and is_gap is not true
    and case when exists (select from pg_catalog.pg_class where oid = local_relation)
        then local_relation = synapsedb.relation_oid($1, $2) else (schema_name, table_name) = ($1, $2) end
order by 1
