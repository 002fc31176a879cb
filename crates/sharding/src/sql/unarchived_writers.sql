-- The transactions that may have handled rows of other nodes without archiving them; if $1 is not null, only those among it.
with locks as (table pg_locks)
select array(select x.transactionid::text from locks x join locks l using (virtualtransaction)
    where x.locktype = 'transactionid' and x.mode = 'ExclusiveLock' and l.relation = 'synapsedb.stream_control'::regclass
        and x.transactionid::text = any ($1::text[]) is not false)
