-- Takes the DDL lock. The call is dynamic because a server of an older release lacks the function.
select pg_catalog.query_to_xml('select from synapsedb.lock_schema()', false, false, '') is null
from pg_catalog.pg_proc p
join pg_catalog.pg_namespace n on n.oid operator(pg_catalog.=) p.pronamespace
where p.proname operator(pg_catalog.=) 'lock_schema' and n.nspname operator(pg_catalog.=) 'synapsedb'
    and not pg_catalog.current_setting('transaction_read_only')::pg_catalog.bool
