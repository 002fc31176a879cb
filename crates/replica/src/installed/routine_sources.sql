-- Reads the sources of routines, and finds identifiers in them. PostgreSQL records no dependencies for a body that is a string.

-- The body of a routine, given the columns of its row in pg_proc. An SQL-standard body is stored as a node tree, and leaves prosrc
-- empty. The function has no SET clause, so that it can be inlined and prints names according to the caller's settings.
create or replace function synapsedb.routine_source(routine oid, prosrc text) returns text language sql stable parallel safe
    return coalesce(pg_catalog.pg_get_function_sqlbody(routine), prosrc);
grant execute on function synapsedb.routine_source(oid, text) to public;

-- A regular expression for an identifier in SQL text.
create or replace function synapsedb.name_pattern(name text) returns text language sql immutable
    return e'(?<!\\w)' || pg_catalog.regexp_replace(pg_catalog.replace(name, '"', '""'), e'(\\W)', e'\\\\\\1', 'g') || e'(?!\\w)';

-- The identifiers in SQL text, and the words of its strings and comments.
create or replace function synapsedb.words_of(code text) returns setof name language sql immutable
set search_path = pg_catalog, pg_temp set standard_conforming_strings = on as $words$
    select lower(m[1] collate "C")::name from regexp_matches(code collate "default", '[\w$]+', 'g') m
    union select replace(m[1], '""', '"')::name from regexp_matches(code, '"((?:[^"]|"")+)"', 'g') m
$words$;
