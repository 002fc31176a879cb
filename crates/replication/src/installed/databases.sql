-- The databases of this server, as the agent has recorded them in the main database. Not replicated. `shared_version` identifies
-- the state of a database's rows in the shared catalogs when its replication last ran.
do $table$
begin
    if pg_catalog.to_regclass('synapsedb.database') is null then
        create table synapsedb.database (
            oid oid primary key,
            name text not null,
            id oid unique,
            phase text not null default 'local',
            shared_version text
        );
        -- Databases that predate this table can differ between the nodes, so only an operator can have them adopted.
        insert into synapsedb.database (oid, name) select oid, datname from pg_catalog.pg_database;
    end if;
end
$table$;
-- Whether the agent has allowed connections to advance the database's slot, and must disallow them again.
call synapsedb.ensure_column('synapsedb.database', 'is_reopened', 'boolean');

-- One row in an additional database, and none in the main database. Not replicated.
create table if not exists synapsedb.additional_database (
    id oid primary key,
    -- Whether the initial contents have been put into the stream here, or have arrived from it.
    has_contents boolean not null
);
-- Whether this node has copied the initial contents from its own template, and skips their statements in the stream.
call synapsedb.ensure_column('synapsedb.additional_database', 'is_cloned', 'boolean');

create or replace function synapsedb.is_main_database() returns boolean language sql stable
return not exists (select from synapsedb.additional_database);
