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

-- Each revert of orphans on this node. Not replicated.
create table if not exists synapsedb.revert (
    node integer not null,
    incarnation bigint not null,
    -- The transaction that replaced the rows, and the position of the primary's snapshot as JSON.
    transaction_id xid8 not null,
    snapshot text not null,
    -- The node contained orphans from the commit of the first one until before the end, which is set after the commit.
    start_lsn pg_lsn not null,
    start_time timestamptz not null,
    end_lsn pg_lsn,
    end_time timestamptz,
    primary key (node, incarnation, transaction_id)
);

grant select on synapsedb.orphan to pg_database_owner;
