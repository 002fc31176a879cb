-- A dump or a copy of a database has the rows of all nodes, so its sequences must continue above the values of all nodes.

-- The given local state of a sequence, or a state above the ranges that other nodes have started to use.
create or replace function synapsedb.sequence_position(target oid, inout last_value bigint, inout is_called boolean)
language plpgsql stable strict set search_path = pg_catalog, pg_temp as $invoker$
declare
    above constant bigint := synapsedb.sequence_position_as(current_user, target, last_value) as verified;
begin
    last_value := coalesce(above, last_value);
    is_called := is_called or above is not null;
end
$invoker$;

-- Null if no range of another node lies above the value.
create or replace function synapsedb.sequence_position_as(claimed name, target oid, last_value bigint) returns bigint
language plpgsql stable strict security definer set search_path = pg_catalog, pg_temp as $position$
declare
    caller constant name := synapsedb.verified_caller(claimed);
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
    return above;
end
$position$;

-- The position for a dump of a running node. Another node announces a range shortly after its first value, so the snapshot can have
-- the rows without the announcement. Such rows are recent, and lie in a later block of the next two rounds.
create or replace function synapsedb.dumped_position(target oid, inout last_value bigint, inout is_called boolean)
language plpgsql stable strict set search_path = pg_catalog, pg_temp as $dumped$
declare
    s constant pg_sequence := (select p from pg_sequence p where seqrelid = target);
    stride constant integer := (select sequence_stride from synapsedb.node);
    block constant numeric := synapsedb.block_length(s, stride) * s.seqincrement;
    c record;
    bounds bigint[];
    newest bigint;
begin
    select p.last_value, p.is_called into last_value, is_called from synapsedb.sequence_position(target, last_value, is_called) p;
    bounds := array(select greatest(s.seqmin, least(s.seqmax, s.seqstart + (div(last_value::numeric - s.seqstart, block) + n) * block))
        from unnest(array[1, 2 * stride + 1]) n order by 1);
    for c in
        select u.* from synapsedb.searchable_sequence_columns(target, 0) u join pg_class r on r.oid = u.relation
        where block is not null and r.relpersistence = 'p' and has_schema_privilege(r.relnamespace, 'usage')
            and has_table_privilege(r.oid, 'select') and not row_security_active(r.oid)
    loop
        execute format('select value from (select %I, xmin from %s where %1$I between $1[1] and $1[2] order by 1 %3$s limit 1) '
            't (value, writer), pg_xact_commit_timestamp_origin(writer) w '
            'where w.roident <> 0 and w.timestamp > now() - interval ''1 minute''',
            c.attname, c.relation, case when block > 0 then 'desc' end) into newest using bounds;
        if (newest::numeric - last_value) * block > 0 then
            last_value := newest;
            is_called := true;
        end if;
    end loop;
end
$dumped$;

-- Sets all sequences of a copy to the results of sequence_position().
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
