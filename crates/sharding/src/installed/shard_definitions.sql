-- Detects a statement that its router has analyzed with outdated definitions of views, routines, policies or triggers.

-- A digest for each name of shard_dependents(). It is stored as a function, because that is independent of the caller's snapshot.
do $install$
begin
    if pg_catalog.to_regproc('synapsedb.definition_digests') is null then
        create function synapsedb.definition_digests() returns jsonb language plpgsql set search_path = pg_catalog, pg_temp
            as 'begin return ''{}''; end';
    end if;
end
$install$;
-- The plans of its callers contain the result. A new body invalidates them.
alter function synapsedb.definition_digests() immutable;

-- `known` is an array of the router's digests and of the statement's other names. The guard calls this function while the statement's
-- relations are locked. Returns false if one of the names denotes a temporary view, which has no digest.
create or replace function synapsedb.require_definitions(known jsonb) returns boolean language plpgsql stable parallel safe
set search_path = pg_catalog, pg_temp as $require$
declare
    current constant jsonb := synapsedb.definition_digests();
    others constant text[] := known ->> 1;
    changed text;
begin
    if not current @> (known -> 0) or current ?| others then
        select key into changed from jsonb_each(current) where key = any (others) or value <> known -> 0 -> key;
        if found and current_setting('synapsedb.changed_definitions', true) = 'on' then
            raise exception 'a query after DDL in the same request is not supported with partially stored tables'
                using errcode = 'feature_not_supported', hint = 'Send each statement separately, or commit the DDL first.';
        elsif found then
            raise exception '"%" was changed by concurrent DDL', changed
                using errcode = 'serialization_failure', detail = 'The statement was not executed.', hint = 'Retry the transaction.';
        end if;
    end if;
    if pg_my_temp_schema() = 0 or known is null then
        return true;
    end if;
    return not exists (select from pg_class where relname = any ((others || array(select jsonb_object_keys(known -> 0)))::name[])
        and relnamespace = pg_my_temp_schema() and (relhasrules or relrowsecurity));
end
$require$;

-- Routers of release 0.3.0 call this before each request. `names` are its identifiers, or null if it can use any.
create or replace function synapsedb.check_definitions(names name[], known jsonb, is_cursor boolean) returns void language plpgsql
set search_path = pg_catalog, pg_temp as $check$
begin
    -- Locking an object processes the pending cache invalidations.
    perform pg_get_object_address('schema', '{pg_catalog}', '{}');
    perform synapsedb.require_definitions(jsonb_build_array(known, array(select name
        from jsonb_object_keys(synapsedb.definition_digests()) name where not known ? name and (names is null or name = any (names)))::text));
end
$check$;

drop function if exists synapsedb.await_requests(name[]);

-- Updates the digests. `must_wait` is true after DDL; the name is that of release 0.3.0, which can install its version again.
create or replace function synapsedb.refresh_definitions(must_wait boolean) returns void language plpgsql
set search_path = pg_catalog, pg_temp set standard_conforming_strings = on set quote_all_identifiers = off set datestyle = iso
set intervalstyle = postgres set timezone = utc set extra_float_digits = 3 set bytea_output = hex as $refresh$
declare
    current jsonb;
begin
    perform pg_advisory_xact_lock(1398361605, 0), pg_get_object_address('schema', '{pg_catalog}', '{}');
    select coalesce(jsonb_object_agg(name, digest), '{}') into current from (
        select name, hashtextextended(string_agg(definition, ',' order by definition collate "C"), 0) as digest
        from synapsedb.shard_dependents(), concat(class, on_write, need, key_type,
            case when class = 1259 and need = 'rows' then pg_get_viewdef(object) end) definition group by name) digests;
    if current <> synapsedb.definition_digests() then
        perform set_config('synapsedb.changed_definitions', 'on', true) where must_wait;
        perform synapsedb.set_function_body('synapsedb.definition_digests', format('begin return %L; end', current));
    end if;
end
$refresh$;

revoke all on function synapsedb.refresh_definitions(boolean) from public;
