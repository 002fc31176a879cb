-- The original messages of a quarantined change.
select coalesce(relation, ''),
    message,
    commit_lsn::text,
    (extract(epoch from commit_time) * 1000000)::bigint::text
from synapsedb.quarantine
where id = $1::bigint and origin = $2::integer and message is not null
