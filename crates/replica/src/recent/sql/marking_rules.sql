-- Whether every role may write messages into the WAL, which is PostgreSQL's default, whether the configuration sets
-- the commit scope, and whether lowrite() is still the built-in function, which writes to this node only.
select coalesce(pg_catalog.bool_and(pg_catalog.has_function_privilege('public', p.oid, 'execute')), false),
    coalesce(pg_catalog.current_setting('synapsedb.commit_scope', true), '') not in ('', 'local'),
    exists (select from pg_catalog.pg_proc where oid = 955)
from pg_catalog.pg_proc as p
where p.proname = 'pg_logical_emit_message' and p.pronamespace = 'pg_catalog'::pg_catalog.regnamespace
