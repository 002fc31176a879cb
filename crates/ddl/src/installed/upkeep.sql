-- Maintains the replica identities of tables and the ranges of sequences, after both local and replicated DDL.

-- The replica role keeps users' event triggers from firing for a statement that no client has sent.
create or replace function synapsedb.set_replica_identity(relation regclass, identity text) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $set$
declare
    role constant text := current_setting('session_replication_role');
    -- A change of the role discards all cached plans.
    hides constant boolean := exists (select from pg_event_trigger where evtenabled = 'O' and evtname !~ '^synapsedb_');
begin
    perform set_config('session_replication_role', 'replica', true) where hides;
    execute format('alter table only %s replica identity %s', relation, identity);
    perform set_config('session_replication_role', role, true) where hides;
end
$set$;

-- Whether a client runs the current statement in a cluster of several nodes, where a failover can affect its result.
create or replace function synapsedb.warns_of_failover() returns boolean
language plpgsql set search_path = pg_catalog, pg_temp as $warns$
begin
    return not (current_setting('session_replication_role') = 'replica' and pg_replication_origin_session_is_setup())
        and not exists (select from synapsedb.durability_state where members = '[]');
end
$warns$;

-- Sets REPLICA IDENTITY FULL on a table without a usable primary key. It does the same if the table has a key but the
-- user has chosen another index, because the other nodes find rows by the key. Without a key, another index is not
-- enough if the table has generated or identity columns, whose updates need the old row. The cached plans date from
-- when the catalogs were small, and must not scan them in a migration of thousands of tables. The cost of a
-- disabled but unavoidable scan would trigger JIT compilation.
create or replace function synapsedb.identify_table(relation oid) returns void
language plpgsql security definer set search_path = pg_catalog, pg_temp set enable_seqscan = off
set jit = off as $identify$
declare
    stack text;
    described record;
    key record;
    names_rows boolean;
begin
    -- This runs for every new table. The separate queries together cost a third of a join.
    select relreplident, relkind, relpersistence into described from pg_class where oid = relation;
    select indimmediate, indkey into key from pg_index where indrelid = relation and indisprimary;
    -- PostgreSQL does not use a deferrable key as the replica identity, and not every version publishes the generated
    -- columns of a key.
    names_rows := coalesce(key.indimmediate, false);
    if names_rows and exists (select from pg_attribute where attrelid = relation and attgenerated <> '') then
        names_rows := not exists (select from pg_attribute
            where attrelid = relation and attgenerated <> '' and attnum = any (key.indkey));
    end if;
    if described.relkind not in ('r', 'p') or described.relpersistence <> 'p' then
        if described.relpersistence = 'u' then
            insert into synapsedb.captured_relation values (relation) on conflict do nothing;
            -- Later statements on the table do not repeat the warning.
            get diagnostics stack = pg_context;
            if (octet_length(current_query()) > 100000 or concat(current_query(), stack) ~* 'unlogged')
                and synapsedb.warns_of_failover()
            then
                raise warning 'table % is unlogged: its rows stay on this node', relation::regclass
                    using hint = 'The table is emptied when the primary changes. To keep its rows, use SET LOGGED.';
            else
                raise notice 'table % is unlogged: its rows stay on this node', relation::regclass;
            end if;
        end if;
        return;
    end if;
    if not names_rows and described.relreplident in ('d', 'n')
        or described.relreplident = 'i' and (key is not null
            or not exists (select from pg_index where indrelid = relation and indisreplident)
            or exists (select from pg_attribute
                where attrelid = relation and not attisdropped and (attgenerated <> '' or attidentity = 'a')))
    then
        perform synapsedb.set_replica_identity(relation, 'full');
        insert into synapsedb.keyless values (relation) on conflict do nothing;
        if key is null then
            raise notice 'table % has no primary key: updates and deletes are replicated by whole rows, slowly',
                relation::regclass using hint = 'Add a primary key.';
        end if;
    elsif names_rows and described.relreplident = 'n' then
        perform synapsedb.set_replica_identity(relation, 'default');
    elsif names_rows and described.relreplident = 'f'
        and exists (select from synapsedb.keyless k where k.relation = identify_table.relation) then
        perform synapsedb.set_replica_identity(relation, 'default');
        delete from synapsedb.keyless k where k.relation = identify_table.relation;
    end if;
end
$identify$;

-- Reports a sequence whose values can repeat or run out after a few failovers.
create or replace function synapsedb.report_sequence_limits(sequence regclass) returns void
language plpgsql set search_path = pg_catalog, pg_temp as $limits$
declare
    s constant pg_sequence := (select p from pg_sequence p where p.seqrelid = sequence);
    shares constant integer := (select sequence_stride from synapsedb.node);
    length constant numeric := synapsedb.block_length(s, shares);
    steps constant numeric :=
        (case when s.seqincrement > 0 then s.seqmax else s.seqmin end - s.seqstart::numeric) / s.seqincrement;
begin
    if length is null and synapsedb.warns_of_failover() then
        raise warning 'sequence % cycles or has too few values: every node uses its full range', sequence
            using hint = 'Values can repeat after a failover. Use the sequence only at the write endpoint, '
                || 'and not for keys.';
    elsif length is null then
        raise notice 'sequence % cycles or has too few values: every node uses its full range', sequence;
    -- A failover skips up to a round of blocks.
    elsif steps + 1 < 16 * shares * length and synapsedb.warns_of_failover() then
        raise warning 'sequence % has few values: a few failovers can exhaust it', sequence
            using hint = 'nextval() then fails. To prevent that, give the sequence a larger range.';
    end if;
end
$limits$;

create or replace function synapsedb.upkeep_ddl() returns event_trigger
language plpgsql security definer set search_path = pg_catalog, pg_temp set quote_all_identifiers = off as $upkeep$
declare
    -- A statement that another node has run.
    is_repeated constant boolean :=
        current_setting('session_replication_role') = 'replica' and pg_replication_origin_session_is_setup();
    stack text;
    source text;
    -- A client creates a logged table without generated columns. Any replica identity index that it has is usable.
    is_plain boolean := false;
    command record;
    met oid[] := '{}';
    numbers record;
begin
    get diagnostics stack = pg_context;
    if strpos(stack, E'\n') > 0 then
        if strpos(substr(stack, strpos(stack, E'\n')), 'synapsedb.upkeep_ddl()') > 0 then
            return;
        end if;
    elsif tg_tag = 'CREATE TABLE' and not is_repeated and octet_length(current_query()) < 10000 then
        source := lower(current_query());
        is_plain := strpos(source, 'unlogged') + strpos(source, 'like') + strpos(source, 'inherits') + strpos(source, 'partition')
            + strpos(replace(source, 'generated by default as identity', ''), 'generated') = 0;
    end if;
    if tg_tag = 'DROP INDEX' then
        perform synapsedb.identify_table(c.oid) from pg_class c where relreplident = 'i' and relpersistence = 'p'
            and not exists (select from pg_index where indrelid = c.oid and indisreplident);
    end if;
    for command in
        select objid, object_type from pg_event_trigger_ddl_commands()
        where schema_name not in ('pg_temp', 'synapsedb') and object_type in ('sequence', 'table')
    loop
        continue when command.objid = any (met);
        met := met || command.objid;
        if command.object_type = 'sequence' then
            if is_repeated then
                perform synapsedb.place_sequence_of(command.objid,
                    coalesce(nullif(current_setting('synapsedb.creator', true), '')::integer, 1));
                continue;
            end if;
            numbers := pg_sequence_parameters(command.objid);
            -- Nearly all sequences are long enough for any cluster.
            continue when numbers.increment = 1 and not numbers.cycle_option and numbers.start_value < 1000000000
                and numbers.maximum_value > 2000000000;
            perform synapsedb.report_sequence_limits(command.objid);
        elsif not is_plain or pg_get_replica_identity_index(command.objid) is null then
            perform synapsedb.identify_table(command.objid);
            if tg_tag = 'ALTER TABLE' and (select relhassubclass from pg_class where oid = command.objid) then
                -- Descendants gain and lose their keys with the table, but are not reported.
                perform synapsedb.identify_table(c.oid) from unnest(synapsedb.with_descendants(array[command.objid])) member
                    join pg_class c on c.oid = member
                    where c.relpersistence = 'p' and (c.relreplident = 'i'
                        or (c.relreplident = 'f') = exists (select from pg_index where indrelid = c.oid and indisprimary));
            end if;
        end if;
    end loop;
end
$upkeep$;

-- The event trigger runs as its owner, and no other role needs these functions.
revoke all on function synapsedb.identify_table(oid), synapsedb.set_replica_identity(regclass, text),
    synapsedb.warns_of_failover(), synapsedb.report_sequence_limits(regclass) from public;
