-- A digest of the global objects on which DDL in an additional database can depend.
select pg_catalog.encode(pg_catalog.sha256(pg_catalog.textsend(coalesce(pg_catalog.jsonb_object_agg(kind || ' ' || name,
    pg_catalog.jsonb_build_array(former_name, case kind
        when 'role' then definition - array['password', 'until', 'login', 'connections', 'comment']
        else definition end))::text, ''))), 'hex')
from synapsedb.global_object where kind in ('role', 'member', 'tablespace', 'parameter')
