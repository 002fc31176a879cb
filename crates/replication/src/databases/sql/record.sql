-- Records the database named $1 with the identifier $2 and the phase $3.
insert into synapsedb.database (oid, name, id, phase) select oid, datname, $2, $3 from pg_catalog.pg_database where datname = $1::text
on conflict (oid) do update set name = excluded.name, id = excluded.id, phase = excluded.phase
