-- Lets currval() and lastval() follow a client of the router from one server connection to the next. All functions run
-- with the client's privileges.

-- Identifies a sequence on every node and in every client encoding.
create or replace function synapsedb.sequence_key(sequence oid) returns text language sql stable
    return pg_catalog.hashtextextended((pg_catalog.pg_identify_object_as_address(
        'pg_catalog.pg_class'::pg_catalog.regclass, sequence, 0)).object_names::pg_catalog.text, 0)::pg_catalog.text;

-- During a rolling update, the routers of earlier releases ask which sequences these names can reach. "d" means any.
create or replace function synapsedb.reachable_sequences(names text) returns text language sql stable
    return pg_catalog.repeat(E'd\n', pg_catalog.cardinality(pg_catalog.string_to_array(names, pg_catalog.chr(1))));
drop function if exists synapsedb.objects_named(name), synapsedb.objects_used(oid, oid, text);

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
