-- Protects the internal tables from tools that empty every table of a database.

-- The functions of this schema appear in the context with their qualified names.
create or replace function synapsedb.refuse_truncate() returns trigger language plpgsql security definer
set search_path = pg_catalog, pg_temp as $refuse$
declare
    context text;
begin
    get diagnostics context = pg_context;
    if context !~ 'synapsedb[.](?!refuse_truncate)[a-z_]+[(]' and not synapsedb.is_agent_login() then
        raise exception 'cannot truncate internal table %', tg_relid::regclass using errcode = 'insufficient_privilege',
            detail = 'Replication depends on its rows. No table was truncated.', hint = 'Exclude the schema "synapsedb".';
    end if;
    return null;
end
$refuse$;
revoke all on function synapsedb.refuse_truncate() from public;

do $protect$
declare
    definition constant text := pg_catalog.pg_get_viewdef(pg_catalog.to_regclass('information_schema.tables'));
begin
    -- The type is BEFORE TRUNCATE. The conflict log is only informational.
    perform synapsedb.put_internal_trigger(c.oid, 'synapsedb_internal', 'synapsedb.refuse_truncate', 34)
    from pg_catalog.pg_class c
    where relnamespace = 'synapsedb'::pg_catalog.regnamespace and relkind = 'r' and relname <> 'conflict'
        and not exists (select from pg_catalog.pg_trigger where (tgrelid, tgname) = (c.oid, 'synapsedb_internal'));
    -- Such tools often set session_replication_role.
    perform synapsedb.update_trigger(oid, mode => 'A') from pg_catalog.pg_trigger
    where tgfoid = 'synapsedb.refuse_truncate'::pg_catalog.regproc and tgenabled <> 'A';
    if definition !~ 'synapsedb' then
        execute pg_catalog.format('create or replace view information_schema.tables as '
            'select * from (%s) listed where table_schema <> %L', pg_catalog.rtrim(definition, ';'), 'synapsedb');
    end if;
end
$protect$;
