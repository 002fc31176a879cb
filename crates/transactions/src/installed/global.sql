-- The global transactions that this node has committed, until their decisions are pruned. Each transaction inserts its
-- own row, so the primary key keeps a node from committing it twice. Not replicated.
create table if not exists synapsedb.global_commit (
    gid text collate "C" primary key,
    xid xid8 not null default pg_catalog.pg_current_xact_id()
);

-- The copies of global transactions that were skipped because another copy had been applied. Not replicated.
create table if not exists synapsedb.duplicate_commit (
    skipped_node integer,
    skipped_lsn pg_lsn,
    applied_node integer,
    applied_lsn pg_lsn,
    primary key (skipped_node, skipped_lsn, applied_node, applied_lsn)
);

-- Called by an agent at the start of a vote. The first row has the vote's transaction ID and the ID before which rows
-- came with the copy of another server. The other rows are the replication origins. As a function, it keeps its plans.
create or replace function synapsedb.begin_vote(gid text) returns table (id text, detail text)
language plpgsql set search_path = pg_catalog, pg_temp as $vote$
begin
    lock table synapsedb.definition_lock in row share mode;
    insert into synapsedb.global_commit as c (gid) values (begin_vote.gid) returning c.xid::text into id;
    detail := coalesce((select i.before_xid from synapsedb.inherited i order by i.before_xid desc limit 1)::text, '0');
    return next;
    return query select roident::text, roname::text collate "default" from pg_replication_origin;
end
$vote$;
revoke all on function synapsedb.begin_vote(text) from public;

-- Called by a router before PREPARE TRANSACTION. Returns false if the transaction needs no vote and can commit as usual.
create or replace function synapsedb.prepare_global(gid text) returns boolean
language plpgsql security definer set search_path = pg_catalog, pg_temp as $prepare$
declare
    written constant name := current_setting('synapsedb.written_table', true);
    has_ddl boolean;
    has_rows boolean;
    has_rows_or_truncate boolean;
    -- Unlike PERFORM, an assignment does not start the executor.
    ignored text;
begin
    if pg_current_xact_id_if_assigned() is null then
        return false;
    end if;
    -- A row with another node's GID would make this node skip that transaction.
    if split_part(gid, ':', 3) is distinct from (select node::text from synapsedb.node) then
        raise exception 'invalid global transaction identifier "%"', gid using errcode = 'invalid_parameter_value';
    end if;
    -- The router may know a written table, but not its schema. The counter includes all DDL of this transaction.
    if written <> '' and pg_my_temp_schema() = 0 and current_setting('track_counts')::boolean
        and pg_stat_get_xact_tuples_inserted('synapsedb.ddl'::regclass) = 0
    then
        for has_rows_or_truncate in
            select relkind in ('r', 'p') and relpersistence = 'p'
                and relnamespace not in ('pg_catalog'::regnamespace, 'synapsedb'::regnamespace)
            from pg_class where relname = written
        loop
            exit when not has_rows_or_truncate;
        end loop;
    end if;
    if has_rows_or_truncate is not true then
        -- The locks show which tables were written. A deferred trigger on any table can still write to others.
        select bool_or(c.oid = 'synapsedb.ddl'::regclass),
            bool_or(c.is_users and l.mode = 'RowExclusiveLock'), bool_or(c.is_users)
        into has_ddl, has_rows, has_rows_or_truncate
        from pg_lock_status() l cross join lateral (
            select oid, relnamespace not in ('pg_catalog'::regnamespace, 'synapsedb'::regnamespace)
                and (relpersistence = 'p' or relhastriggers)
                or oid = 'synapsedb.large_object_attributes'::regclass as is_users
            from pg_class where oid = l.relation and relkind in ('r', 'p') offset 0) c
        where l.pid = pg_backend_pid() and l.mode in ('RowExclusiveLock', 'AccessExclusiveLock');
    end if;
    if has_ddl and has_rows then
        raise exception 'cannot commit a transaction that changes both the schema and rows in this commit scope'
            using errcode = 'feature_not_supported', detail = 'The transaction was rolled back.',
            hint = 'Run the DDL in a transaction of its own, or use SET LOCAL synapsedb.commit_scope = ''local''.';
    elsif has_ddl or has_rows_or_truncate is not true then
        return false;
    end if;
    if pg_relation_size('synapsedb.borrowed_row') > 0 or pg_relation_size('synapsedb.referenced_row') > 0 then
        perform synapsedb.return_borrowed();
    end if;
    insert into synapsedb.global_commit (gid) values (prepare_global.gid);
    ignored := set_config('synapsedb.requested_votes', current_setting('synapsedb.required_votes', true), true);
    -- The votes make the transaction durable on other nodes.
    ignored := set_config('synchronous_commit', 'local', true);
    return true;
end
$prepare$;
grant execute on function synapsedb.prepare_global(text) to public;
