-- The replicated values of synapsedb.commit_scope for roles and for the database, as one string.
select coalesce(pg_catalog.string_agg(pg_catalog.concat(g.name, setting), ' ' order by g.name collate pg_catalog."C"), '')
from synapsedb.globals_now() as g,
    pg_catalog.jsonb_array_elements_text(case when g.kind = 'setting' then g.definition end) as setting
where g.kind = 'setting' and pg_catalog.starts_with(pg_catalog.lower(setting), 'synapsedb.commit_scope=')
