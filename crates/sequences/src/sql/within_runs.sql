-- Whether the last value of each sequence $1 lies between its bounds $2 and $3.
select bool_and((pg_sequence_last_value(sequence) between symmetric low and high) is true) is true
from unnest($1::oid[], $2::bigint[], $3::bigint[]) run (sequence, low, high)
