-- The verified apply progress of all databases, recorded in the main database. Not replicated. The transactions of `origin` through
-- `lsn` have committed here, and no later one is applied with a transaction ID below `horizon`.
create table if not exists synapsedb.verified_progress (
    origin text primary key,
    lsn pg_lsn not null,
    horizon bigint not null
);
