-- Records the children without a parent in the conflict log, unless they are already recorded.
with found (content, written_at, roident, node, lsn, at, parent) as (
    {found}
), told as (
    select found.*, case when roident = 0 or roident in (
        select roident from pg_catalog.pg_replication_origin where roname like 'synapsedb\_global%') then {here} else (
        select pg_catalog.split_part(o.roname, '_', 2)::integer from pg_catalog.pg_replication_origin o
        where o.roident = found.roident and o.roname like 'synapsedb\_%\_%') end as writer
    from found
)
insert into synapsedb.conflict (schema_name, table_name, type, resolution, policy, key, local_row, remote_row, local_node,
    local_time, remote_node, remote_lsn, remote_time, detail)
select {schema_name}, {table_name}, 'foreign_key', 'keep_child', 'foreign_key',
    (select pg_catalog.jsonb_object_agg(e.key, e.value) from pg_catalog.jsonb_each(content) e
        where e.key = any (array[{child_key}]::text[])),
    content, parent, writer, written_at, node, lsn::pg_lsn, at::timestamptz, {detail}
from told
where not exists (
    select from synapsedb.conflict known
    where known.type = 'foreign_key' and known.schema_name = {schema_name} and known.table_name = {table_name}
        and known.detail = {detail} and known.local_row = content
        and known.local_time is not distinct from written_at)
returning id
