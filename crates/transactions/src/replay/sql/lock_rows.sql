-- Locks rows. The result has one row for the writer of each, and one for each of its last lockers.
select l.number::text, l.digest::text, l.is_uncertain::text, (t.n = 1)::text, (t.xid = any (l.recent))::text, {version}
from synapsedb.lock_rows({table}, {keys}, {mode}, {waits}, {age}) l, pg_catalog.unnest(l.transactions) with ordinality t (xid, n)
