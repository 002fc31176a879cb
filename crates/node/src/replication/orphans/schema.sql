-- Transactions that a former primary committed beyond the end of its term, and their outcome. Replicated.
create table if not exists synapsedb.orphan (
    node integer not null,
    commit_lsn pg_lsn not null,
    commit_time timestamptz not null,
    term bigint not null,
    acknowledged boolean not null,
    outcome text not null,
    reason text,
    changes bigint not null,
    dismissed boolean not null default false,
    primary key (node, commit_lsn)
);

-- The changes of each discarded orphan as SQL, in numbered parts. Replicated.
create table if not exists synapsedb.orphan_statement (
    node integer not null,
    commit_lsn pg_lsn not null,
    part integer not null,
    statements text not null,
    primary key (node, commit_lsn, part)
);

do $grant$
begin
    execute (select pg_catalog.format('grant select on synapsedb.orphan to %I', pg_catalog.pg_get_userbyid(datdba))
        from pg_catalog.pg_database where datname = pg_catalog.current_database());
end
$grant$;
