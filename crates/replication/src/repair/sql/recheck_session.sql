-- The origin of the session that mends what a late decoded local write shows: nothing of it is replicated.
do $origin$
begin
    if not exists (select from pg_catalog.pg_replication_origin where roname = 'synapsedb_recheck') then
        perform pg_catalog.pg_replication_origin_create('synapsedb_recheck');
    end if;
end
$origin$
