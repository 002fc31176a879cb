select start_lsn::text, (extract(epoch from start_time) * 1000000)::bigint,
    end_lsn::text, (extract(epoch from end_time) * 1000000)::bigint
from synapsedb.revert
where node = $1 and incarnation = $2
