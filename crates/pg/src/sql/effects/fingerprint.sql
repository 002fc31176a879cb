-- A value that changes with the definitions from which SynapseDB derives the effects of statements.
select concat(count(*), ':', sum(hashtextextended(version, 0)))
from (
    select 0::oid, concat(xmin, ctid) from pg_proc where oid >= 16384
    union all select 0, concat(xmin, ctid) from pg_operator where oid >= 16384
    union all select 0, concat(xmin, ctid) from pg_cast where oid >= 16384
    union all select 0, concat(xmin, ctid) from pg_type where oid >= 16384 and typtype in ('d', 'e')
    union all select ev_class, concat(xmin, ctid) from pg_rewrite where oid >= 16384
    -- A temporary view counts only if it uses a routine or another view.
    union all select 0, concat(w.xmin, w.ctid) from pg_rewrite w join pg_class c on c.oid = ev_class
        where relpersistence = 't' and exists (
            select from pg_depend where (classid, objid) = (w.tableoid, w.oid) and refobjid <> c.oid
                and (refclassid = 'pg_proc'::regclass or (select relhasrules from pg_class where oid = refobjid)))
    union all select 0, concat(xmin, ctid) from pg_trigger where not tgisinternal
    union all select 0, concat(xmin, ctid) from pg_policy
    union all select 0, concat(xmin, ctid) from pg_event_trigger
    union all select inhrelid, concat(xmin, ctid) from pg_inherits
    union all select seqrelid, concat(seqrelid, ' ', seqstart, ' ', seqincrement, ' ', seqmin, ' ', seqmax, seqcycle)
        from pg_sequence where seqrelid >= 16384
    union all select adrelid, concat(xmin, ctid) from pg_attrdef
    union all select conrelid, concat(xmin, ctid) from pg_constraint where contype in ('c', 'f')
    union all select oid, concat(oid, relname, relpersistence) from pg_class
        where oid >= 16384 and relkind not in ('i', 'I', 't')
    union all select objid, concat(xmin, ctid) from pg_depend
        where refclassid = 'pg_type'::regclass and classid = 'pg_class'::regclass
) found (relation, version)
where relation not in (select oid from pg_class where relpersistence = 't')
