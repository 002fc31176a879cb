-- Finds the source of the SQL function in which the current DDL statement runs; null if that is ambiguous. PostgreSQL reports only
-- the function's name and the statement's number, so overloads are excluded if they cannot contain the statement.
create or replace function synapsedb.sql_function_source(function text, number integer, tag text) returns text
language plpgsql set search_path = pg_catalog, pg_temp as $source$
declare
    sources text[];
    relation text;
begin
    select array_agg(distinct p.prosrc) into sources from pg_proc p join pg_language l on l.oid = p.prolang
        where p.proname = function and l.lanname = 'sql' and p.provolatile = 'v'
            and strpos(upper(p.prosrc collate "C"), split_part(tag, ' ', 1)) > 0
            and length(p.prosrc) - length(replace(p.prosrc, ';', '')) >= number - 1;
    if cardinality(sources) > 1 and tag in ('CREATE TABLE', 'ALTER TABLE', 'CREATE VIEW') then
        select c.relname into relation from pg_event_trigger_ddl_commands() command join pg_class c on c.oid = command.objid
            where command.command_tag = tag and command.classid = 'pg_class'::regclass and c.relname ~ '^[A-Za-z0-9_]{1,59}$'
            limit 1;
        if found then
            sources := array(select s from unnest(sources) s where s collate "C" ~* (E'\\m' || relation || E'\\M') or s ~* 'u&"');
        end if;
    end if;
    return case when cardinality(sources) = 1 then sources[1] end;
end
$source$;
revoke all on function synapsedb.sql_function_source(text, integer, text) from public;
