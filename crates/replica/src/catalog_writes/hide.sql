-- Excludes the internal objects from dumps. pg_dump omits the members of built-in extensions, which have OIDs below 16384.
-- CREATE EXTENSION needs files on the server and cannot choose the OID, so the extension is only a catalog entry. pg_dump
-- still writes the privileges that differ from a member's initial ones, so the current ones are recorded as initial.
insert into pg_catalog.pg_extension (oid, extname, extowner, extnamespace, extrelocatable, extversion)
    select 16383, 'synapsedb', n.nspowner, n.oid, false, '1' from pg_catalog.pg_namespace n
    where n.nspname = 'synapsedb' and not exists (select from pg_catalog.pg_extension where oid = 16383);

-- Dropping the extension would drop its members, including any event trigger that could refuse the command. As an internal part
-- of a system object, the extension cannot be dropped, either directly or by CASCADE.
insert into pg_catalog.pg_depend (classid, objid, objsubid, refclassid, refobjid, refobjsubid, deptype)
    values ('pg_catalog.pg_extension'::pg_catalog.regclass, 16383, 0,
        'pg_catalog.pg_namespace'::pg_catalog.regclass, 'pg_catalog'::pg_catalog.regnamespace, 0, 'i');

with own as (
    select oid from pg_catalog.pg_namespace where nspname = 'synapsedb'
    union all
    -- The schema pglogical, only if it holds the alias of synapsedb.subscription.
    select c.relnamespace from pg_catalog.pg_class c
        where c.oid = pg_catalog.to_regclass('pglogical.subscription') and c.relkind = 'v'),
hidden (class, object, rights) as (
    select 'pg_catalog.pg_namespace'::pg_catalog.regclass, n.oid, n.nspacl from pg_catalog.pg_namespace n
        where n.oid in (select oid from own) or n.nspname = 'pg_synapsedb'
    union all
    select 'pg_catalog.pg_class'::pg_catalog.regclass, c.oid, c.relacl from pg_catalog.pg_class c
        where c.relnamespace in (select oid from own) and c.relkind in ('r', 'v', 'S')
    union all
    select 'pg_catalog.pg_proc'::pg_catalog.regclass, p.oid, p.proacl from pg_catalog.pg_proc p
        where p.pronamespace in (select oid from own)
    union all
    select 'pg_catalog.pg_event_trigger'::pg_catalog.regclass, e.oid, null from pg_catalog.pg_event_trigger e
        where e.evtname ~ '^!?synapsedb_' and e.evtfoid::pg_catalog.regproc::text ~ '^synapsedb\.'
    union all
    select 'pg_catalog.pg_publication'::pg_catalog.regclass, p.oid, null from pg_catalog.pg_publication p
        where p.pubname = 'synapsedb'),
entered as (
    insert into pg_catalog.pg_depend (classid, objid, objsubid, refclassid, refobjid, refobjsubid, deptype)
        select class, object, 0, 'pg_catalog.pg_extension'::pg_catalog.regclass, 16383, 0, 'e' from hidden)
insert into pg_catalog.pg_init_privs (objoid, classoid, objsubid, privtype, initprivs)
    select object, class, 0, 'e', rights from hidden where rights is not null;

-- An ordinary role could not restore the comment of an extension that the agent has created.
do $vector$
begin
    if exists (select from pg_catalog.pg_extension e join pg_catalog.pg_namespace n on n.nspowner = e.extowner
        where e.extname = 'vector' and n.nspname = 'synapsedb')
    then
        comment on extension vector is null;
    end if;
end
$vector$;
