-- How often this backend has scanned an index, and how many entries it has read, since it last reported its statistics.
select pg_catalog.pg_stat_get_xact_numscans({index}::pg_catalog.oid),
    pg_catalog.pg_stat_get_xact_tuples_returned({index}::pg_catalog.oid)
