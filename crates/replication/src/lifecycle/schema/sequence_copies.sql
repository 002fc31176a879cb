-- A dump or a copy of a database has the rows of all nodes, so its sequences must continue above the values of all nodes.

-- The given local state of a sequence, or a state above the ranges that other nodes have started to use.
create or replace function synapsedb.sequence_position(target oid, inout last_value bigint, inout is_called boolean)
language plpgsql stable strict security definer set search_path = pg_catalog, pg_temp as $position$
declare
    caller constant name := coalesce(nullif(current_setting('role'), 'none'), session_user);
    above bigint;
begin
    select greatest(s.seqmin, least(s.seqmax, t.upto::numeric + s.seqincrement)) into above
    from pg_sequence s join pg_class c on c.oid = s.seqrelid join pg_namespace n on n.oid = c.relnamespace
    left join synapsedb.sequence k on k.sequence = s.seqrelid
    join synapsedb.sequence_taken t on t.schema_name = coalesce(k.reserved_as[1], n.nspname::text) collate "default"
        and t.sequence_name = coalesce(k.reserved_as[2], c.relname::text) collate "default"
    -- The runs of other nodes, and all suspended runs.
    where s.seqrelid = target and t.node / 100000 in (0, 2) and t.node <> (select node from synapsedb.node)
        and (t.upto::numeric - last_value) * s.seqincrement > 0 and has_table_privilege(caller, target, 'select')
    order by t.upto::numeric * s.seqincrement desc limit 1;
    if found then
        last_value := above;
        is_called := true;
    end if;
end
$position$;

-- Sets all sequences of a copy to these positions.
create or replace function synapsedb.advance_sequences() returns void language plpgsql
set search_path = pg_catalog, pg_temp as $advance$
declare
    relation regclass;
begin
    for relation in select synapsedb.copied_relations('S') loop
        execute format('select setval(s.tableoid, p.last_value) from %s s, '
            'synapsedb.sequence_position(s.tableoid, s.last_value, s.is_called) p where p.last_value <> s.last_value', relation);
    end loop;
end
$advance$;

revoke all on function synapsedb.advance_sequences() from public;
