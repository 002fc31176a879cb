-- Keeps the tables of schema synapsedb out of the users' publications. PostgreSQL cannot exclude a table from FOR ALL TABLES, so
-- such a publication becomes one for the tables of all other schemas, and receives every new schema.

-- The publications that were created FOR ALL TABLES. A rename keeps the OID, and pg_upgrade keeps the name. Not replicated.
create table if not exists synapsedb.all_tables_publication (publication oid not null, name name primary key);

create or replace function synapsedb.unpublished_schemas(publication oid) returns setof regnamespace language sql
set search_path = pg_catalog, pg_temp as $schemas$
    select oid::regnamespace from pg_namespace n where nspname !~ '^pg_' and nspname not in ('synapsedb', 'information_schema')
        and not exists (select from pg_publication_namespace where (pnnspid, pnpubid) = (n.oid, publication))
        -- The alias of synapsedb.subscription.
        and not (nspname = 'pglogical' and not exists (select from pg_extension where extname = 'pglogical'))
$schemas$;

-- Every node does this for itself, so the DDL is not captured.
create or replace function synapsedb.maintain_publications() returns void language plpgsql
set search_path = pg_catalog, pg_temp set session_replication_role = replica as $maintain$
declare
    changed record;
begin
    delete from synapsedb.all_tables_publication where publication not in (select oid from pg_publication);
    update synapsedb.all_tables_publication set name = pubname from pg_publication p where p.oid = publication and name <> pubname;
    for changed in select * from synapsedb.narrow_publications() loop
        insert into synapsedb.all_tables_publication values (changed.oid, changed.pubname);
        raise notice 'publication "%" contains the tables of all current and future schemas except synapsedb', changed.pubname;
    end loop;
    for changed in
        select name, string_agg(schema::text, ', ') as schemas
        from synapsedb.all_tables_publication, synapsedb.unpublished_schemas(publication) schema group by name
    loop
        execute format('alter publication %I add tables in schema %s', changed.name, changed.schemas);
    end loop;
end
$maintain$;

create or replace function synapsedb.upkeep_publications() returns event_trigger language plpgsql security definer
set search_path = pg_catalog, pg_temp as $upkeep$
declare
    stack text;
    altered name;
begin
    get diagnostics stack = pg_context;
    if strpos(stack, 'synapsedb.maintain_publications()') > 0 then
        return;
    elsif tg_tag = 'ALTER PUBLICATION' then
        select name into altered from synapsedb.all_tables_publication
        where exists (select from pg_publication_rel where prpubid = publication)
            or exists (select from synapsedb.unpublished_schemas(publication));
        if found then
            raise exception 'publication "%" is defined as FOR ALL TABLES', altered using errcode = 'object_not_in_prerequisite_state',
                detail = 'Its tables and schemas cannot be changed.';
        end if;
    end if;
    perform synapsedb.maintain_publications();
end
$upkeep$;

revoke all on function synapsedb.maintain_publications() from public;

do $install$
begin
    if not exists (select from pg_catalog.pg_event_trigger where evtname = 'synapsedb_upkeep_publications') then
        create event trigger synapsedb_upkeep_publications on ddl_command_end
            when tag in ('CREATE PUBLICATION', 'ALTER PUBLICATION', 'DROP PUBLICATION', 'DROP OWNED', 'CREATE SCHEMA',
                'CREATE EXTENSION', 'ALTER EXTENSION')
            execute function synapsedb.upkeep_publications();
        alter event trigger synapsedb_upkeep_publications enable always;
    end if;
end
$install$;
