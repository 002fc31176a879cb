-- The parser replaces a date or time literal such as 'now' with a constant, which would be another one on each node. The publisher
-- therefore replaces these words in the statement's strings with their values on this node.

create or replace function synapsedb.may_store_clock(tag text, source text) returns boolean language sql immutable
    return tag in ('CREATE TABLE', 'ALTER TABLE', 'CREATE FOREIGN TABLE', 'ALTER FOREIGN TABLE', 'CREATE DOMAIN', 'ALTER DOMAIN',
            'CREATE INDEX', 'CREATE VIEW', 'ALTER VIEW', 'CREATE MATERIALIZED VIEW', 'CREATE SCHEMA', 'CREATE FUNCTION', 'CREATE PROCEDURE',
            'CREATE POLICY', 'ALTER POLICY', 'CREATE TRIGGER', 'CREATE RULE')
        and (pg_catalog.octet_length(source) > 10000 or synapsedb.has_clock_literal(source));

-- The expressions that the running statement may have stored, as SQL. `has_time` means that one contains a date or time constant.
create or replace function synapsedb.written_expressions() returns table (kind text, description text, has_time boolean, definition text)
language plpgsql set search_path = pg_catalog, pg_temp set datestyle = iso
set enable_seqscan = off set jit = off set plan_cache_mode = force_generic_plan as $written$
begin
    return query with written as materialized (
        select target, e.*, synapsedb.tree_has_time_constant(e.expression) as is_timed
        from unnest(synapsedb.with_descendants(array(select objid from pg_event_trigger_ddl_commands()))) target,
            synapsedb.stored_expressions(target) e
        where synapsedb.is_own_xid(e.writer) and not exists (select from pg_class where oid = target and relpersistence = 't'))
    select w.kind, pg_describe_object(w.class, w.object, 0), w.is_timed, case w.kind when 'check' then pg_get_constraintdef(w.object)
        when 'index' then pg_get_indexdef(w.object)
        when 'domain default' then (select pg_get_expr(typdefaultbin, 0) from pg_type where oid = w.object)
        when 'view' then pg_get_viewdef(w.object) when 'materialized view' then pg_get_viewdef(w.object)
        when 'routine' then (select concat(pg_get_function_arguments(oid), pg_get_function_sqlbody(oid), ' ',
            quote_literal(concat_ws(' ', prosrc, probin, proconfig))) from pg_proc where oid = w.object order by age(xmin) limit 1)
        when 'trigger' then pg_get_triggerdef(w.object) when 'rule' then pg_get_ruledef(w.object)
        when 'policy' then (select concat(pg_get_expr(polqual, polrelid), pg_get_expr(polwithcheck, polrelid))
            from pg_policy where oid = w.object)
        else synapsedb.default_statement(w.target, w.number) end
    from written w where exists (select from written where is_timed);
end
$written$;

-- The strings of the running statement that have remained strings. `definitions` are those of written_expressions().
create or replace function synapsedb.stored_strings(definitions text, source text) returns text
language sql set search_path = pg_catalog, pg_temp set jit = off as $strings$
    select string_agg(quoted[1], ' ') from (
        select definitions
        union all
        select concat(pg_get_expr(relpartbound, oid), pg_get_partkeydef(oid),
            (select quote_literal(ftoptions) from pg_foreign_table where ftrelid = c.oid), (
            select quote_literal(string_agg(concat(attmissingval, attfdwoptions), ' ')) from pg_attribute where attrelid = c.oid))
        from pg_class c where oid = any (array(select objid from pg_event_trigger_ddl_commands()))
        union all
        -- PostgreSQL does not store a conversion.
        select coalesce(expression, quote_literal(source)) from synapsedb.using_clauses(source)
        where exists (select from pg_event_trigger_ddl_commands() where command_tag = 'ALTER TABLE')
    ) texts (sql), regexp_matches(sql, '"[^"]*"|''([^'']*)''', 'g') quoted
$strings$;

-- Adds the values of the words to a captured statement. If only column defaults are affected, they are set again instead, which also
-- works if the statement uses the same word as text.
create or replace function synapsedb.with_clock_values(captured jsonb) returns jsonb
language plpgsql set search_path = pg_catalog, pg_temp set datestyle = iso set standard_conforming_strings = on as $clock$
declare
    source constant text := captured ->> 'query';
    moments constant text[] := array[current_date - 1, current_date, current_date + 1]::text[] || localtime::text;
    stored record;
    words record;
begin
    select string_agg(definition, ' ') as definitions, string_agg(definition, '; ') filter (where is_recent and kind = 'default') as defaults,
        string_agg(definition, ' ') filter (where is_recent and kind <> 'default') as others,
        min(description) filter (where is_recent and kind <> 'default') as description
        into stored from synapsedb.written_expressions(),
            lateral (select has_time and exists (select from unnest(moments) m where strpos(definition, m) > 0)) r (is_recent);
    if stored.defaults is not null then
        captured := captured || jsonb_build_object('then', concat_ws('; ', captured ->> 'then', stored.defaults));
    end if;
    if stored.others is null then
        return captured;
    end if;
    select jsonb_object_agg(word, value) filter (where not is_text) as replaced,
        bool_or(is_text and source ~* format('''([[({]([^'']*,)?)?[\s0-9:.]*%s[-+() 0-9:.]*([],}][^'']*)?''', word)
            and exists (select from unnest(signs) m where strpos(stored.others, m) > 0 and strpos(source, m) = 0)) as is_ambiguous
        into words
        from (values ('yesterday', moments[1], moments[1:1]), ('today', moments[2], moments[2:2]), ('tomorrow', moments[3], moments[3:3]),
                ('now', now()::text, array[moments[2], moments[4]])) w (word, value, signs),
            synapsedb.stored_strings(stored.definitions, source) strings,
            lateral (select coalesce(strings collate "C" ~* format('(^|[^a-z_])%s($|[^a-z_])', word), false)) t (is_text);
    -- The query of a prepared statement can have been parsed in an earlier transaction, which had another time.
    if words.is_ambiguous or captured ->> 'tag' = 'CREATE MATERIALIZED VIEW' and exists (
        select from regexp_matches(stored.others, '\d\d:\d\d:\d\d(\.\d+)', 'g') m where strpos(source || moments[4], m[1]) = 0)
    then
        raise exception 'cannot replicate % because % contains the time at which it was parsed', captured ->> 'tag', stored.description
            using errcode = 'feature_not_supported',
                detail = case when words.is_ambiguous then 'The statement uses a word such as ''now'' or ''today'' both as a time and as text.'
                    else 'The statement was parsed in an earlier transaction.' end || ' The statement was rolled back.',
                hint = 'Specify the date or time, or use now() or current_date.';
    end if;
    return captured || jsonb_build_object('clock', coalesce(words.replaced, '{}'));
end
$clock$;

revoke all on function synapsedb.written_expressions(), synapsedb.stored_strings(text, text), synapsedb.with_clock_values(jsonb)
    from public;
