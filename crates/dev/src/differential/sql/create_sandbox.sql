-- The schemas of one scenario. The library holds functions that are found only through the search path.
create schema :schema;
create schema :schema_library;
set search_path = :schema, :schema_library, differential_support, public
