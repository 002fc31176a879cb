-- probe() counts how often the agent's sessions run it, and how often as a superuser. Unlogged sequences are neither rolled
-- back nor replicated.
create unlogged sequence if not exists runs;
create unlogged sequence if not exists escalations;
grant all on runs, escalations to public;
create or replace function in_agent() returns boolean language sql as $$ select session_user = 'synapsedb_agent' $$;
create or replace function probe() returns boolean language plpgsql set search_path = pg_catalog, pg_temp as $$
begin
    if public.in_agent() then
        perform nextval('public.runs');
        perform nextval('public.escalations') from pg_catalog.pg_roles where rolname = current_user and rolsuper;
    end if;
    return true;
end $$;
create or replace function immutable_probe() returns boolean immutable language plpgsql as $$ begin return public.probe(); end $$;
create or replace function probe_trigger() returns trigger language plpgsql as $$ begin perform public.probe(); return new; end $$;
