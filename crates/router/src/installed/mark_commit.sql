-- The router's outcome marker for sessions that have their own backend. The function keeps the plan, so the session
-- needs no prepared statement of the router. The marker's SQL follows, with $1 and $2 as the arguments.
create or replace function synapsedb.mark_commit(text, boolean) returns table (outcome pg_lsn, endpoint pg_lsn, level text)
language plpgsql as $mark$
begin
    return query
