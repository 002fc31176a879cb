-- A copy must not consume the changes of an import or a link that are meant for its source.
do $detach$
declare
    name name;
begin
    for name in select subname from pg_catalog.pg_subscription s join pg_catalog.pg_database d on d.oid = s.subdbid
        where subname ~ '^synapsedb_import_' and datname = pg_catalog.current_database()
    loop
        execute pg_catalog.format('alter subscription %1$I disable; alter subscription %1$I set (slot_name = none); drop subscription %1$I', name);
    end loop;
    if pg_catalog.to_regclass('pglogical.local_node') is null then
        return;
    elsif exists (select from pglogical.local_node join pglogical.node using (node_id) where node_name ~ '^synapsedb_') then
        perform pg_catalog.pg_replication_origin_drop(roname) from pg_catalog.pg_replication_origin join pglogical.subscription on roname = sub_slot_name;
        execute (select 'truncate ' || pg_catalog.string_agg(oid::regclass::text, ', ') from pg_catalog.pg_class
            where relnamespace = 'pglogical'::regnamespace and relkind = 'r');
    end if;
end
$detach$
