-- DDL can fail on another node because of state that is not replicated: the position of a sequence, or the rows of an unlogged
-- table. A statement lists such relations in its setting synapsedb.local_state, and a node on which it fails adjusts them.

-- For the running statement: the name of each sequence with its position, and of each unlogged table with null.
create or replace function synapsedb.local_state() returns jsonb
language plpgsql set search_path = pg_catalog, pg_temp set enable_seqscan = off set jit = off
set plan_cache_mode = force_generic_plan as $state$
declare
    relations constant oid[] := synapsedb.tables_of_command()
        || array(select unnest(synapsedb.tables_of_type(objid)) from pg_event_trigger_ddl_commands() where command_tag = 'ALTER DOMAIN');
begin
    return (
        select jsonb_object_agg(c.oid::regclass::text,
            (select coalesce(pg_sequence_last_value(seqrelid), seqstart) from pg_sequence where seqrelid = c.oid))
        from pg_class c
        where c.oid = any (relations) and (relkind = 'S' and relpersistence <> 't' or relkind = 'r' and relpersistence = 'u'));
end
$state$;

-- Returns whether anything was adjusted after an error with this SQLSTATE. upkeep_ddl() then moves the sequences to this node's
-- ranges. The rows of an unlogged table count only on the primary: any other node discards them when it takes over.
create or replace function synapsedb.adjust_local_state(state jsonb, error text) returns boolean
language plpgsql set search_path = pg_catalog, pg_temp as $adjust$
declare
    relation record;
    is_adjusted boolean := false;
begin
    for relation in select oid, relkind, relpersistence, value from jsonb_each_text(state) join pg_class on oid = to_regclass(key) loop
        if relation.relkind = 'S' and error = '22023' then
            perform setval(seqrelid, least(greatest(relation.value::bigint, seqmin), seqmax))
                from pg_sequence where seqrelid = relation.oid;
            is_adjusted := true;
        elsif relation.relkind = 'r' and relation.relpersistence = 'u' and not synapsedb.is_primary() then
            raise log 'emptying unlogged table %, whose rows on this node do not fit its new definition', relation.oid::regclass;
            is_adjusted := synapsedb.empty_unlogged_table(relation.oid) is null or is_adjusted;
        end if;
    end loop;
    return is_adjusted;
end
$adjust$;

revoke all on function synapsedb.local_state(), synapsedb.adjust_local_state(jsonb, text) from public;
