-- The first of the extensions $1, with the optional versions $2, that this server cannot install.
select pg_catalog.concat('"', wanted.name, '"', ' version ' || wanted.version)
from rows from (pg_catalog.unnest($1::text[]), pg_catalog.unnest($2::text[])) wanted (name, version)
where not exists (select from pg_catalog.pg_available_extension_versions v
    where v.name = wanted.name and v.version = coalesce(wanted.version, v.version))
limit 1
