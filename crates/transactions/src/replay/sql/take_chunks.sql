-- Concatenates a range of chunks. Each is cleared as it is read, so that no owner's code can read it afterward.
select pg_catalog.string_agg(pg_catalog.current_setting('synapsedb.chunk_' || n)
    || pg_catalog.set_config('synapsedb.chunk_' || n, '', true), '' order by n)
from pg_catalog.generate_series({first}, {last}) n
