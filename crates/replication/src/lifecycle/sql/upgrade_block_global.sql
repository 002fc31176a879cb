-- Waits for the prepared global transactions and blocks new ones, because each inserts a row into this table. The
-- timeout is short: an apply worker that queues for the table can delay the transactions that this lock waits for.
begin;
set local lock_timeout = '500ms';
do $lock$
begin
    if pg_catalog.to_regclass('synapsedb.global_commit') is not null then
        lock table synapsedb.global_commit in share mode;
    end if;
end
$lock$
