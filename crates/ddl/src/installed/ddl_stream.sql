-- Writes statements into the replication stream.

-- Puts a statement into the stream, which the other nodes run as the role.
drop function if exists synapsedb.tell_statement(text, text);
create or replace function synapsedb.tell_statement(tag text, statement text, role name) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $tell$
begin
    perform synapsedb.tell_ddl(json_build_object('tag', tag, 'query', statement, 'ordinal', 1, 'whole', true,
        'role', role, 'search_path', 'pg_catalog, pg_temp',
        'settings', json_build_object('synapsedb.ordinary_role', (not pg_has_role(role, 10::oid, 'usage'))::text))::text);
end
$tell$;

-- Puts a payload into the stream; returns its number. A sequential scan would make serializable transactions conflict.
create or replace function synapsedb.tell_ddl(payload text) returns bigint language plpgsql
set search_path = pg_catalog, pg_temp set enable_seqscan = off set jit = off as $tell$
declare
    entry bigint;
    place tid;
    -- Fails on text that is invalid in the database encoding, which the agent could not read.
    characters constant integer := length(convert_to(payload, getdatabaseencoding()), getdatabaseencoding());
    is_coordinated constant boolean := synapsedb.require_ddl_lock();
    -- The insert must queue the trigger check_ddl_lock. A deferrable trigger that is enabled ALWAYS would slow down apply workers.
    is_replica constant boolean := is_coordinated and current_setting('session_replication_role') = 'replica';
begin
    if is_replica then
        set local session_replication_role = origin;
    end if;
    insert into synapsedb.ddl (id, payload) overriding system value values (synapsedb.entry_number(), tell_ddl.payload)
        returning id, ctid into entry, place;
    delete from synapsedb.ddl where ctid = place;
    if is_coordinated then
        insert into synapsedb.trial_statement (id, payload) select entry, tell_ddl.payload where exists (select from synapsedb.placement);
    end if;
    if is_replica then
        set local session_replication_role = replica;
    end if;
    return entry;
end
$tell$;

revoke all on function synapsedb.tell_statement(text, text, name), synapsedb.tell_ddl(text) from public;
