-- For each table named in $1, its constraints, unique indexes, triggers and rules. A foreign key has triggers on both tables.
-- The arrays are not sorted: a different order only makes the caller compare the definitions.
select pg_catalog.concat(t.oid::pg_catalog.oid,
    array(select k.oid from pg_catalog.pg_constraint k where k.conrelid = t.oid),
    array(select i.indexrelid from pg_catalog.pg_index i where i.indrelid = t.oid and i.indisunique),
    array(select pg_catalog.concat(g.oid, g.tgenabled) from pg_catalog.pg_trigger g where g.tgrelid = t.oid),
    array(select pg_catalog.concat(r.oid, r.ev_enabled) from pg_catalog.pg_rewrite r where r.ev_class = t.oid))
from pg_catalog.unnest($1::text[]::pg_catalog.regclass[]) with ordinality t (oid, place)
order by t.place
