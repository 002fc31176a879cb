-- A copy must not adopt the databases that its source was about to adopt.
do $local$
begin
    if pg_catalog.to_regclass('synapsedb.database') is not null then
        insert into synapsedb.database as r (oid, name) select oid, datname from pg_catalog.pg_database
        on conflict (oid) do update set id = null, phase = 'local' where r.phase = 'adopting';
    end if;
end
$local$
