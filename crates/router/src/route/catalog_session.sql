-- Makes the query that follows independent of the client's settings.
set transaction isolation level read committed;
set local search_path = pg_catalog, pg_temp;
set local jit = off;
set local statement_timeout = 0;
set local lock_timeout = '1s';
set local standard_conforming_strings = on;
select from set_config('client_encoding',
    case getdatabaseencoding() when 'SQL_ASCII' then 'SQL_ASCII' else 'UTF8' end, true);
