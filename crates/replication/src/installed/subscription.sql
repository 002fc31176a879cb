-- The replication status of each other node, in the format of pglogical.
call synapsedb.ensure_view('synapsedb.subscription', $query$
    select 'node_' || p.node as subscription_name,
        case when clock_timestamp() - p.written_at < interval '15 seconds' then 'replicating' else 'down' end as status,
        1 as worker_count,
        p.written_at as last_seen
    from synapsedb.probe p
    where p.node <> (select n.node from synapsedb.node n)
$query$);
grant select on synapsedb.subscription to public;

-- The view also gets pglogical's name if that extension is available but not installed.
do $name$
begin
    if exists (select from pg_catalog.pg_available_extensions where name = 'pglogical' and installed_version is null)
        and pg_catalog.to_regnamespace('pglogical') is null then
        create schema pglogical;
        create view pglogical.subscription as select * from synapsedb.subscription;
        grant usage on schema pglogical to public;
        grant select on pglogical.subscription to public;
    end if;
end
$name$;

-- Drops that alias before a statement creates the extension.
create or replace function synapsedb.make_room(statement text) returns void language plpgsql security definer
set search_path = pg_catalog, pg_temp set session_replication_role = replica as $room$
begin
    if statement !~* '\mextension\M.*\mpglogical\M' or not exists (
        select from pg_class where oid = to_regclass('pglogical.subscription') and relkind = 'v') then
        return;
    end if;
    -- hide.sql has made them members of an extension.
    perform synapsedb.make_droppable('pg_class', 'pglogical.subscription'::regclass);
    perform synapsedb.make_droppable('pg_namespace', 'pglogical'::regnamespace);
    drop view pglogical.subscription;
    drop schema pglogical;
    raise notice 'pglogical.subscription now shows subscriptions of pglogical only, of which this cluster has none'
        using hint = 'synapsedb.subscription shows the streams between the nodes. They do not need the extension.';
end
$room$;

revoke all on function synapsedb.make_room(text) from public;

create or replace function synapsedb.client_before_extension() returns event_trigger language plpgsql security definer
set search_path = pg_catalog, pg_temp as $before$
begin
    if not synapsedb.captures_ddl() then
        return;
    end if;
    perform synapsedb.make_room(current_query());
end
$before$;
