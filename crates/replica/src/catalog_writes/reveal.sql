-- Reverts hide.sql, because a member of an extension cannot be dropped. The schema may be missing or of another release.
delete from pg_catalog.pg_init_privs p using pg_catalog.pg_depend d
    where (d.refclassid, d.refobjid, d.deptype) = ('pg_catalog.pg_extension'::pg_catalog.regclass, 16383, 'e')
        and (p.classoid, p.objoid) = (d.classid, d.objid);
delete from pg_catalog.pg_depend
    where (refclassid, refobjid) = ('pg_catalog.pg_extension'::pg_catalog.regclass, 16383)
        or (classid, objid) = ('pg_catalog.pg_extension'::pg_catalog.regclass, 16383);
delete from pg_catalog.pg_extension where oid = 16383;
-- A dump could not restore the firing mode that large_objects.sql gives to this trigger.
update pg_catalog.pg_trigger set tgenabled = 'O' where tgrelid = pg_catalog.to_regclass('synapsedb.large_object_metadata');
