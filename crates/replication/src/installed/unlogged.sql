-- Empties an unlogged table as crash recovery would. Returns a message if the table keeps its rows.
create or replace function synapsedb.empty_unlogged_table(relation regclass) returns text
language plpgsql set search_path = pg_catalog, pg_temp set lock_timeout = 0 as $empty$
declare
    attempt record;
    problem text;
    disable text;
    enable text;
    hides_indexes boolean;
begin
    -- Crash recovery fires no trigger or rule. The session's replication role suppresses the others.
    select concat(string_agg(format('alter table only %s disable %s;', relation, object), '')),
        concat(string_agg(format('alter table only %s enable %s %s;', relation,
            case mode when 'A' then 'always' else 'replica' end, object), ''))
    into disable, enable from (
        select format('trigger %I', tgname), tgenabled from pg_trigger where tgrelid = relation
        union all
        select format('rule %I', rulename), ev_enabled from pg_rewrite where ev_class = relation) o (object, mode)
    where mode in ('A', 'R');
    -- Readers and foreign keys prevent TRUNCATE but not DELETE. The agent terminates the sessions that block DELETE.
    for attempt in select * from (values ('truncate only ', '1ms'), ('delete from only ', '5s')) a (command, timeout) loop
        begin
            perform set_config('lock_timeout', attempt.timeout, true);
            if pg_relation_size(relation) > 0 then
                execute disable;
                -- DELETE needs no index, and the planner could fail on an index's functions.
                perform synapsedb.override_relation(oid, has_indexes => false)
                    from pg_class where oid = relation and relhasindex and attempt.command like 'delete%';
                hides_indexes := found;
                perform from synapsedb.as_owner(array[relation::text], attempt.command || relation, null, false, false, null)
                    as r (n bigint);
                perform synapsedb.override_relation(relation, has_indexes => true) where hides_indexes;
                execute enable;
            end if;
            problem := null;
            exit;
        exception when others then
            problem := format('table %s: %s', relation, sqlerrm);
        end;
    end loop;
    return problem;
end
$empty$;

-- Empties the users' unlogged tables on a node that becomes the primary. Returns a message for each table that keeps rows.
create or replace function synapsedb.empty_unlogged_tables() returns setof text
language sql set search_path = pg_catalog, pg_temp as $all$
    select problem from unnest(array(select oid from pg_class
        where relpersistence = 'u' and relkind = 'r' and relnamespace <> 'synapsedb'::regnamespace order by oid)) relation,
        synapsedb.empty_unlogged_table(relation) problem
    where problem is not null
$all$;

revoke all on function synapsedb.empty_unlogged_table(regclass), synapsedb.empty_unlogged_tables() from public;
