-- The subscriptions remain with the copied node. The copy must neither read nor drop their slots on the publishers.
do $disable$
declare
    name name;
begin
    for name in select subname from pg_catalog.pg_subscription s join pg_catalog.pg_database d on d.oid = s.subdbid
        where datname = pg_catalog.current_database()
    loop
        execute pg_catalog.format('alter subscription %1$I disable; alter subscription %1$I set (slot_name = none)', name);
    end loop;
end
$disable$
