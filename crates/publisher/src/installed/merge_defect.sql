-- Compensates for a defect of PostgreSQL 15 that the triggers of settings_triggers.sql would expose. If an inheritance parent has a
-- BEFORE UPDATE statement trigger, the rows that MERGE inserts get only the generated columns that its UPDATE would recompute.
-- The others keep the value that a BEFORE trigger has assigned, or stay null.

-- A query that completes the row $1 of a table, or null unless several actions are open, as in such a MERGE.
create or replace function synapsedb.generated_row_query(relation oid) returns text
language plpgsql set search_path = pg_catalog, pg_temp as $query$
begin
    if coalesce(split_part(current_setting('synapsedb.settings_stack', true), chr(10), 2), '') = ''
        -- The agent runs no MERGE.
        or current_setting('session_replication_role') = 'replica' and starts_with(current_setting('application_name'), 'synapsedb ')
    then
        return null;
    end if;
    return format('select %s from (select ($1).*, %s::pg_catalog.oid as tableoid) t',
        string_agg(coalesce(pg_get_expr(adbin, adrelid), quote_ident(attname)), ', ' order by attnum), relation)
    from pg_attribute left join pg_attrdef on (adrelid, adnum, 's') = (attrelid, attnum, attgenerated)
    where attrelid = relation and attnum > 0 and not attisdropped;
end
$query$;

-- These two run as the writer and with the writer's search_path, like the expressions themselves. Unlike NEW, an argument keeps
-- its type, so the values are converted as in an assignment.
create or replace function synapsedb.fill_row(inout target anyelement, query text) language plpgsql as $fill$
begin
    execute query into target using target;
end
$fill$;

create or replace function synapsedb.fill_generated_columns() returns trigger language plpgsql as $fill$
declare
    query constant pg_catalog.text := synapsedb.generated_row_query(tg_relid);
begin
    if query is not null then
        return synapsedb.fill_row(new, query);
    end if;
    return new;
end
$fill$;

-- Adds that function to the affected tables among these and their ancestors: BEFORE INSERT FOR EACH ROW, after users' triggers.
create or replace function synapsedb.compensate_merge_defect(tables oid[]) returns void
language plpgsql set search_path = pg_catalog, pg_temp set enable_seqscan = off set jit = off
set plan_cache_mode = force_generic_plan as $compensate$
begin
    perform synapsedb.add_settings_trigger(id, '~synapsedb_generated', 'synapsedb.fill_generated_columns', 7, '{}', '{}')
    from synapsedb.with_ancestors(tables) id
    where case when (select relkind = 'r' and relhassubclass and relhastriggers from pg_class where oid = id) then
        exists (select from pg_trigger where (tgrelid, tgname) = (id, 'synapsedb_settings'))
        and exists (select from pg_attribute where attrelid = id and attgenerated = 's') end;
end
$compensate$;

grant execute on function synapsedb.generated_row_query(oid), synapsedb.fill_row(anyelement, text) to public;
revoke all on function synapsedb.fill_generated_columns(), synapsedb.compensate_merge_defect(oid[]) from public;
