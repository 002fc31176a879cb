-- Counts the statements of a query string. The counts are kept in parameters, which are fast, or in a table if the query string may
-- contain RESET ALL.

-- One row for each statement. Rows are never updated, so a prepared transaction blocks no later one.
create unlogged table if not exists synapsedb.counted_statement (pid integer not null, started timestamptz not null, counter text not null);

-- Returns the number of the running statement, from 1.
create or replace function synapsedb.count_statement(counter text, source text) returns integer
language plpgsql set search_path = pg_catalog, pg_temp as $count$
declare
    number constant integer := (select count(*) + 1 from synapsedb.counted_statement s
        where (s.pid, s.started, s.counter) = (pg_backend_pid(), statement_timestamp(), count_statement.counter));
begin
    if number = 1 and source ~* ';[[:space:]]*prepare[[:space:]]+transaction[^;]*;[[:space:]]*[^[:space:]]' then
        -- The rows of the prepared transaction would not be counted.
        raise exception 'cannot replicate DDL in a query string that has RESET ALL and continues after PREPARE TRANSACTION'
            using errcode = 'feature_not_supported', detail = 'The statement was rolled back.', hint = 'Send the statements separately.';
    elsif number = 1 and current_setting('transaction_isolation') = 'read committed' then
        perform pg_stat_clear_snapshot();
        delete from synapsedb.counted_statement where ctid = any (array(select ctid from synapsedb.counted_statement s
            where case s.pid when pg_backend_pid() then s.started <> statement_timestamp()
                else s.pid not in (select pid from pg_stat_get_activity(null)) end
            for update skip locked));
    end if;
    insert into synapsedb.counted_statement values (pg_backend_pid(), statement_timestamp(), counter);
    return number;
end
$count$;

-- Counts the statements with this tag that the query string has run so far, including the running one and those that are not
-- replicated. `caller` is the call stack of the statement; empty if a client sent it.
create or replace function synapsedb.statement_ordinal(tag text, source text, caller text) returns integer
language plpgsql set search_path = pg_catalog, pg_temp as $ordinal$
declare
    seen constant text := case when caller = '' then extract(epoch from statement_timestamp())::text else md5(source) end;
    counter text;
    ordinal integer := 1;
    noted text;
begin
    -- Each level of nesting has its own text.
    counter := concat('synapsedb.n_', replace(tag, ' ', '_'), nullif(cardinality(string_to_array(caller, 'SQL statement "')), 0));
    if split_part(current_setting(counter, true), '#', 1) = seen then
        ordinal := split_part(current_setting(counter), '#', 2)::integer + 1;
        noted := set_config(counter, seen || '#' || ordinal, false);
    elsif source ~* 'reset[[:space:]]*(all|--|/[*])' then
        ordinal := synapsedb.count_statement(counter || seen, source);
    else
        noted := set_config(counter, seen || '#1', false);
    end if;
    return ordinal;
end
$ordinal$;

revoke all on function synapsedb.count_statement(text, text), synapsedb.statement_ordinal(text, text, text) from public;
