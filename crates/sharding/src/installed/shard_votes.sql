-- Decides from what a transaction writes whether it needs the votes of other nodes (docs/sharding.md). A set of votes is a bit
-- string: one bit for each of the 64 shards, one for the primary, and one that asks only for a majority.

-- The shards to which this node may commit by itself, one bit each, and whether it is the primary. The agent sets them. Sequences
-- are independent of snapshots, and unlogged ones are empty after a crash and in every copy of the server.
create unlogged sequence if not exists synapsedb.shard_gate minvalue -9223372036854775808;
create unlogged sequence if not exists synapsedb.primary_gate minvalue 0;

-- The agent's copy of the shard map. Not replicated.
create unlogged table if not exists synapsedb.shard_map (
    only_row boolean primary key default true check (only_row),
    owners integer[] not null,
    replicas integer[] not null
);
-- For each element of `replicas`, the shards that the node stores, one bit each.
call synapsedb.ensure_column('synapsedb.shard_map', 'stored', 'bigint[]');
call synapsedb.ensure_column('synapsedb.shard_map', 'are_agents_updated', 'boolean');
call synapsedb.ensure_view('synapsedb.shards', $query$
    select shard, owners[shard + 1] as owner,
        array(select node from unnest(replicas, stored) r (node, shards) where shards >> shard & 1 = 1
            and not exists (select from synapsedb.placement p where p.nodes <> '{}'
                and coalesce(synapsedb.shard_set(p.nodes -> node::text -> 'stored'), 0) >> shard & 1 = 0)) as replicas
    from synapsedb.shard_map, generate_series(0, 63) shard $query$);
grant select on synapsedb.shards to public;

-- The remainder under PostgreSQL's hash partitioning with modulus 64. These functions are inlined.
create or replace function synapsedb.shard_of(key bigint) returns integer language sql immutable parallel safe
    return coalesce(((pg_catalog.hashint8extended(key, 8816678312871386365) & 63)::integer + 35) & 63, 0);
create or replace function synapsedb.shard_of(key text) returns integer language sql immutable parallel safe
    return coalesce(((pg_catalog.hashtextextended(key collate "C", 8816678312871386365) & 63)::integer + 35) & 63, 0);
create or replace function synapsedb.shard_of(key uuid) returns integer language sql immutable parallel safe
    return coalesce(((pg_catalog.uuid_hash_extended(key, 8816678312871386365) & 63)::integer + 35) & 63, 0);

-- Whether this node owns the shard. A move closes the gate, and then waits for the holders of the lock.
create or replace function synapsedb.owns_shard(shard integer) returns boolean language sql volatile
    return case when pg_catalog.pg_try_advisory_xact_lock_shared(1398361604, shard)
        then (pg_catalog.pg_sequence_last_value('synapsedb.shard_gate'::regclass) >> shard & 1) is not distinct from 1
        else false end;

-- Rows are deleted immediately, and only queue the trigger that guards the commit.
create unlogged table if not exists synapsedb.pending_vote (is_probe boolean not null);

create or replace function synapsedb.queue_vote_check(is_probe boolean) returns void language plpgsql
set search_path = pg_catalog, pg_temp set enable_seqscan = off set jit = off as $queue$
declare
    place tid;
begin
    insert into synapsedb.pending_vote values (is_probe) returning ctid into place;
    delete from synapsedb.pending_vote where ctid = place;
end
$queue$;

-- Records that the transaction needs these votes. The INFO message makes a router intercept the commit.
create or replace function synapsedb.require_votes(relation oid, votes bit) returns void language plpgsql
set search_path = pg_catalog, pg_temp as $require$
declare
    known constant bit(66) := coalesce(current_setting('synapsedb.required_votes', true), '')::bit(66);
begin
    if known | votes = known then
        return;
    end if;
    -- DDL cannot take a vote. Its transaction drains the table instead, so that no other node writes to it meanwhile.
    if relation is not null and current_setting('synapsedb.ddl_epoch', true) not in ('', 'none') then
        if strpos(current_setting('synapsedb.drained', true), ',' || relation || ',') > 0 or synapsedb.is_new_table(relation) then
            return;
        elsif synapsedb.drain(array[relation], null, true) then
            return;
        end if;
    end if;
    perform set_config('synapsedb.required_votes', (known | votes)::text, true);
    if bit_count(known) = 0 or current_setting('synapsedb.requested_votes', true) <> '' then
        perform synapsedb.queue_vote_check(false);
    end if;
    if lower(coalesce(current_setting('synapsedb.commit_scope', true), '')) in ('', 'local') then
        perform set_config('synapsedb.commit_scope', 'majority', true);
        raise info 'the transaction needs the votes of other nodes' using errcode = 'SY004';
    end if;
end
$require$;

-- The vote with this number.
create or replace function synapsedb.vote(number integer) returns bit language sql immutable
    return pg_catalog.set_bit(0::bit(66), number, 1);

-- Requires the votes of all shard owners, unless this node owns every shard.
create or replace function synapsedb.require_all_owners(relation oid) returns void language plpgsql
set search_path = pg_catalog, pg_temp as $all$
begin
    -- Every move waits for the holders of lock 64.
    if not pg_try_advisory_xact_lock_shared(1398361604, 64)
        or pg_sequence_last_value('synapsedb.shard_gate'::regclass) is distinct from -1
    then
        perform synapsedb.require_votes(relation, (-1::bigint)::bit(64) || b'00');
    end if;
end
$all$;

create or replace function synapsedb.require_primary(relation oid) returns void language plpgsql
set search_path = pg_catalog, pg_temp as $primary$
begin
    if pg_sequence_last_value('synapsedb.primary_gate'::regclass) is distinct from 1 then
        perform synapsedb.require_votes(relation, synapsedb.vote(64));
    end if;
end
$primary$;

-- Rejects a commit without the required votes, which prepare_global() requests. A second check fails too: it follows
-- RESET ALL, which has erased the earlier votes, or a write during the commit.
create or replace function synapsedb.check_votes() returns trigger language plpgsql security definer
set search_path = pg_catalog, pg_temp as $check$
begin
    if new.is_probe then
        perform set_config('synapsedb.is_immediate', 'on', true);
    elsif nullif(current_setting('synapsedb.requested_votes', true), '') = current_setting('synapsedb.required_votes') then
        perform set_config('synapsedb.requested_votes', 'checked', true);
    else
        -- After SET CONSTRAINTS ALL IMMEDIATE, this is not the commit, and a probe fires immediately.
        perform set_config('synapsedb.is_immediate', 'off', true), synapsedb.queue_vote_check(true);
        if current_setting('synapsedb.is_immediate') = 'off' then
            raise exception 'cannot commit because the transaction needs the votes of other nodes'
                using errcode = 'feature_not_supported',
                detail = 'It wrote rows that this node does not own, or that a constraint connects with other shards. '
                    'The transaction was rolled back.',
                hint = 'Connect to the write endpoint, and do not commit inside a procedure or in the middle of a query string.';
        end if;
        set constraints synapsedb.check_votes deferred;
        perform synapsedb.queue_vote_check(false);
    end if;
    return null;
end
$check$;

do $trigger$
begin
    if not exists (select from pg_catalog.pg_trigger where tgrelid = 'synapsedb.pending_vote'::pg_catalog.regclass) then
        create constraint trigger check_votes after insert on synapsedb.pending_vote deferrable initially deferred
            for each row execute function synapsedb.check_votes();
    end if;
end
$trigger$;

-- The replay of an orphan takes no vote, so the primary must own every shard until it has committed.
create or replace function synapsedb.lock_all_shards() returns void language plpgsql
set search_path = pg_catalog, pg_temp as $lock$
begin
    if exists (select from synapsedb.distribution) then
        perform pg_advisory_xact_lock_shared(1398361604, 64);
        if pg_sequence_last_value('synapsedb.shard_gate'::regclass) is distinct from -1 then
            raise exception 'this node does not own all shards yet' using errcode = 'lock_not_available';
        end if;
    end if;
end
$lock$;

revoke all on function synapsedb.queue_vote_check(boolean), synapsedb.require_votes(oid, bit), synapsedb.require_all_owners(oid),
    synapsedb.require_primary(oid), synapsedb.check_votes(), synapsedb.lock_all_shards()
    from public;
