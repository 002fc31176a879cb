-- Lets currval() and lastval() follow a client of the router from one server connection to the next. All functions run
-- with the client's privileges.

-- Identifies a sequence on every node and in every client encoding.
create or replace function synapsedb.sequence_key(sequence oid) returns text language sql stable
    return pg_catalog.hashtextextended((pg_catalog.pg_identify_object_as_address(
        'pg_catalog.pg_class'::pg_catalog.regclass, sequence, 0)).object_names::pg_catalog.text, 0)::pg_catalog.text;

-- The relations and routines of users that have this name, in any schema.
create or replace function synapsedb.objects_named(wanted name) returns table (class oid, object oid) language plpgsql
stable rows 1 set search_path = pg_catalog, pg_temp as $named$
begin
    return query select o.tableoid, o.oid from (
        select tableoid, oid, relnamespace from pg_class where relname = wanted
        union all
        select tableoid, oid, pronamespace from pg_proc where proname = wanted) o
    where o.oid >= 16384
        and (select nspname from pg_namespace where oid = o.relnamespace)
            not in ('pg_catalog', 'synapsedb', 'pg_synapsedb');
end
$named$;

-- The objects that are used along with an object. The access to a relation is r (read), w (write) or i (insert). A row
-- without an object means that some sequence is advanced (access c), or that the code cannot be analyzed (access d).
create or replace function synapsedb.objects_used(class oid, object oid, access text)
returns table (used_class oid, used oid, used_access text) language plpgsql stable rows 2
set search_path = pg_catalog, pg_temp
set standard_conforming_strings = on as $used$
declare
    code text;
    is_sql boolean;
begin
    if class = 'pg_class'::regclass then
        return query
            select tableoid, oid, case ev_type when '1' then access else 'i' end from pg_rewrite
            where ev_class = object and (ev_type = '1' or access <> 'r')
            union all
            select tableoid, oid, 'r' from pg_policy where polrelid = object
            union all
            select 'pg_proc'::regclass::oid, tgfoid, 'r' from pg_trigger
            where tgrelid = object and access <> 'r' and not tgisinternal
            union all
            select class, inhrelid, access from pg_inherits where inhparent = object and access <> 'r'
            union all
            select class, k.conrelid, 'w' from pg_trigger t join pg_constraint k on k.oid = t.tgconstraint
            where t.tgrelid = object and access <> 'r' and k.confrelid = object
                and (k.confdeltype not in ('a', 'r') or k.confupdtype not in ('a', 'r'))
            union all
            select tableoid, oid, 'r' from pg_attrdef where adrelid = object and access = 'i'
            union all
            select 'pg_type'::regclass::oid, atttypid, 'r' from pg_attribute
            where attrelid = object and access = 'i' and atttypid >= 16384
            union all
            select class, objid, 'r' from pg_depend
            where refclassid = class and refobjid in (object, pg_partition_root(object)::oid) and access = 'i'
                and classid = class and deptype = 'i' and refobjsubid > 0;
    elsif class = 'pg_proc'::regclass then
        select coalesce(pg_get_function_sqlbody(p.oid), p.prosrc), l.lanname in ('sql', 'plpgsql') into code, is_sql
        from pg_proc p join pg_language l on l.oid = p.prolang join pg_namespace n on n.oid = p.pronamespace
        where p.oid = object and l.lanname not in ('c', 'internal')
            and n.nspname not in ('pg_catalog', 'synapsedb', 'pg_synapsedb');
        access := case when code ~* '\m(insert|merge|copy|default|nextval|setval)\M' then 'i'
            when code ~* '\m(update|delete|truncate)\M' then 'w' else 'r' end;
        return query
            select o.class, o.object, access
            from (select distinct coalesce(m[1], lower(m[2]))
                  from regexp_matches(code, '"([^"\n]+)"|([\w$]+)', 'g') m) w (word),
                synapsedb.objects_named(word::name) o
            union all
            select null, null, 'd'
            where not is_sql or code ~* '\mexecute\M|\m(next|set)val\s*\((?!\s*''[^'']*''\s*[,):])';
    elsif class is not null then
        return query
            select refclassid, refobjid, access from pg_depend
            where classid = class and objid = object and deptype = 'n'
                and refclassid in ('pg_class'::regclass, 'pg_proc'::regclass, 'pg_type'::regclass)
            union all
            -- nextval() of a text has no dependency.
            select null, null, 'c' from pg_attrdef
            where class = tableoid and oid = object and strpos(adbin::text, ':funcid 1574 ') > 0;
    end if;
end
$used$;

-- What statements can reach through names. Each name follows its access, and chr(1) separates them. The result has a
-- line of words per name: the OIDs of sequences, c and d as above, and f for the name of a routine with source code.
create or replace function synapsedb.reachable_sequences(names text) returns text language plpgsql stable
set search_path = pg_catalog, pg_temp set jit = off as $reachable$
declare
    entry text;
    lines text[];
begin
    foreach entry in array string_to_array(names, chr(1)) loop
        lines := lines || coalesce((
            with recursive reached (class, object, access) as (
                select class, object, left(entry, 1) from synapsedb.objects_named(substr(entry, 2)::name)
                union
                select u.* from reached r, synapsedb.objects_used(r.class, r.object, r.access) u)
            select string_agg(distinct case
                when class is null then access
                when class = 'pg_class'::regclass then (select seqrelid::text from pg_sequence where seqrelid = object)
                when class = 'pg_proc'::regclass then (
                    select 'f' from pg_proc p join pg_language l on l.oid = p.prolang
                    where p.oid = object and proname = substr(entry, 2) and lanname not in ('c', 'internal'))
                end, ' ')
            from reached), '');
    end loop;
    return array_to_string(lines, E'\n');
end
$reachable$;

-- Returns the session's values as words, and discards them unless they are to be kept:
--   last=VALUE, KEY=VALUE   lastval() and currval(); the value is empty if it cannot be read
--   cached                  the values were kept, because discarding them would waste preallocated values
--   incomplete              other sequences may have been used too
-- PostgreSQL cannot list the sequences that a session has used, and probing one takes a lock and raises an error. The
-- candidates are therefore probed first, then the sequences with unreported statistics, and only then all others. The
-- statistics are conclusive only if they exist and a single transaction has run.
create or replace function synapsedb.search_sequence_values(
    candidates oid[], is_dynamic boolean, is_single boolean, known_last bigint, keep boolean)
returns text language plpgsql set search_path = pg_catalog, pg_temp as $search$
declare
    probes_max constant integer := 1000;
    words text := '';
    probed oid[] := candidates;
    sequence oid;
    last_value bigint;
    value bigint;
    has_drawn boolean;
    is_explained boolean;
begin
    begin
        last_value := lastval();
        words := 'last=' || last_value;
    exception
        when object_not_in_prerequisite_state then null;
        when others then words := 'last=';
    end;
    has_drawn := last_value is not null and last_value is distinct from known_last;
    is_explained := not has_drawn;
    if is_single and has_drawn and cardinality(candidates) > 8 then
        probed := array(select c from unnest(candidates) c where pg_stat_get_xact_blocks_fetched(c) > 0);
    end if;
    for pass in 1..3 loop
        if cardinality(probed) > probes_max then
            words := words || ' incomplete';
            probed := probed[:probes_max];
        end if;
        foreach sequence in array probed loop
            begin
                value := currval(sequence);
                words := words || ' ' || synapsedb.sequence_key(sequence) || '=' || value;
                is_explained := is_explained or value = last_value;
                if (pg_sequence_parameters(sequence)).cache_size > 1 then
                    words := words || ' cached';
                    keep := true;
                end if;
            exception
                when object_not_in_prerequisite_state then null;
                when others then words := concat(words, ' ' || synapsedb.sequence_key(sequence) || '=');
            end;
        end loop;
        exit when pass = 3 or is_explained and not is_dynamic;
        exit when pass = 2 and is_explained and is_single and (probed <> '{}' or not has_drawn);
        probed := array(
            select seqrelid from pg_sequence where pass = 2 or pg_stat_get_xact_blocks_fetched(seqrelid) > 0
            order by seqrelid = any (candidates) desc);
    end loop;
    if not keep then
        discard sequences;
    end if;
    return words;
end
$search$;

-- Like search_sequence_values(), but shorter for the usual transaction, which has advanced its only candidate. Names are
-- qualified, because changing search_path would slow down the client's next statement too.
create or replace function synapsedb.take_sequence_values(
    candidates oid[], is_dynamic boolean, is_single boolean, known_last bigint, keep boolean)
returns text language plpgsql set lock_timeout = '5ms' as $take$
declare
    words pg_catalog.text;
begin
    if pg_catalog.cardinality(candidates) operator(pg_catalog.=) 1 and not is_dynamic and not keep then
        begin
            if pg_catalog.lastval() operator(pg_catalog.=) pg_catalog.currval(candidates[1])
                and (pg_catalog.pg_sequence_parameters(candidates[1])).cache_size operator(pg_catalog.=) 1
            then
                words := pg_catalog.concat(
                    'last=', pg_catalog.lastval(), ' ', synapsedb.sequence_key(candidates[1]), '=', pg_catalog.lastval());
                discard sequences;
                return words;
            end if;
        exception when others then null;
        end;
    end if;
    return synapsedb.search_sequence_values(candidates, is_dynamic, is_single, known_last, keep);
end
$take$;

-- The router substitutes these for the built-in functions. `saved` has the values of the client's earlier transactions,
-- and `inherited` those that other clients have left on the connection.
create or replace function synapsedb.currval(saved jsonb, inherited jsonb, sequence regclass) returns bigint
language plpgsql strict set search_path = pg_catalog, pg_temp as $currval$
declare
    key text := synapsedb.sequence_key(sequence);
    value bigint;
begin
    begin
        value := nullif(currval(sequence), (inherited ->> key)::bigint);
    exception when object_not_in_prerequisite_state then null;
    end;
    value := coalesce(value, (saved ->> key)::bigint);
    if value is null then
        raise object_not_in_prerequisite_state using message = format(
            'currval of sequence "%s" is not yet defined in this session',
            (select relname from pg_class where oid = sequence));
    end if;
    return value;
end
$currval$;

-- After a schema change, `sources` lists the keys of the sequences that may have returned the saved value.
create or replace function synapsedb.lastval(saved bigint, inherited bigint, sources jsonb) returns bigint
language plpgsql set search_path = pg_catalog, pg_temp as $lastval$
begin
    if sources <> '[]' then
        saved := (select saved from pg_sequence where sources ? synapsedb.sequence_key(seqrelid) limit 1);
    end if;
    begin
        saved := coalesce(nullif(lastval(), inherited), saved);
    exception when object_not_in_prerequisite_state then null;
    end;
    if saved is null then
        raise object_not_in_prerequisite_state using message = 'lastval is not yet defined in this session';
    end if;
    return saved;
end
$lastval$;
