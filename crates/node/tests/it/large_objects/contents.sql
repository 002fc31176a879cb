-- Everything that the catalogs store about each large object.
select oid, lomowner::regrole, lomacl, obj_description(oid, 'pg_largeobject'), md5(lo_get(oid)),
    array(select deptype::text || refobjid::regrole from pg_shdepend
        where (classid, objid) = ('pg_largeobject'::regclass, m.oid) order by 1),
    (select count(*) from pg_largeobject)
from pg_largeobject_metadata m order by oid
