-- The keys of the remote rows that may have been written by a given time, in microseconds since 1970.
select array[{key}]::text[]
from only {table} as t, pg_catalog.pg_xact_commit_timestamp_origin(t.xmin) as w
where w.roident <> 0 and w."timestamp" <= timestamptz 'epoch' + interval '1 microsecond' * {until}
