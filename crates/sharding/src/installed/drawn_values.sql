-- The values of unique columns that only their sequence keeps distinct across shards.

-- Whether this session has just drawn the value. No other node draws it, and a node that specifies it asks all owners.
create or replace function synapsedb.is_drawn(sequence oid, value bigint) returns boolean language plpgsql
set search_path = pg_catalog, pg_temp as $drawn$
begin
    return value is null or currval(sequence) = value;
exception when object_not_in_prerequisite_state then
    return false;
end
$drawn$;

-- Rejects a value of a unique column that its sequence has not just returned.
create or replace function synapsedb.require_drawn(target regclass, sequence oid, value bigint) returns void language plpgsql
set search_path = pg_catalog, pg_temp as $drawn$
declare
    setting constant text := format('synapsedb.drawn_%s_%s', target::oid, sequence);
begin
    if not synapsedb.is_drawn(sequence, value) or value::text = current_setting(setting, true) then
        raise exception 'the value % for table % must come from sequence %', value, target, sequence::regclass
            using errcode = 'feature_not_supported', detail = 'The table is partially stored, so its uniqueness cannot be checked.',
            hint = 'Use the default of the column, or add the shard key to the constraint.';
    end if;
    perform set_config(setting, value::text, false);
end
$drawn$;

revoke all on function synapsedb.is_drawn(oid, bigint) from public;
