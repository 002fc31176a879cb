-- The tables among $1 and the materialized views whose rows are checked or computed by users' functions. Each has statements
-- that evaluate these expressions on a few rows, as the owner, and leave a read-only transaction open.
with caller as (
    select classid, objid, objsubid from pg_depend d join pg_proc p on (refclassid, refobjid) = (p.tableoid, p.oid)
    where p.oid >= 16384 and prolang not in (select oid from pg_language where lanname in ('c', 'internal'))),
checks as (
    select * from pg_constraint where contype = 'c' and (tableoid, oid) in (select classid, objid from caller)),
expression (relation, sql) as (
    select conrelid, pg_get_expr(conbin, conrelid) from checks where conrelid <> 0
    union all select indrelid, concat_ws(', ', pg_get_expr(indpred, indrelid), pg_get_expr(indexprs, indrelid)) from pg_index
        where ('pg_class'::regclass, indexrelid) in (select classid, objid from caller) and indisvalid
    -- Before version 15, the dependencies of a generation expression belong to its column.
    union all select adrelid, pg_get_expr(adbin, adrelid) from pg_attrdef d join pg_attribute on (attrelid, attnum) = (adrelid, adnum)
        where attgenerated <> '' and ((d.tableoid, d.oid, 0) in (table caller) or ('pg_class'::regclass, adrelid, adnum) in (table caller))
    union all select attrelid, format('%I::text::%s', attname, format_type(atttypid, atttypmod)) from pg_attribute
        where atttypid >= 16384 and exists (select from checks where contypid <> 0)),
query (relation, sql) as (
    select relation, format('select %s from only %s', sql, relation::regclass) from expression
        where relation in (select unnest($1::text[])::regclass)
    union all select ev_class, rtrim(pg_get_viewdef(ev_class), ';') from pg_rewrite r join pg_class c on c.oid = ev_class
        where relkind = 'm' and relispopulated and (r.tableoid, r.oid) in (select classid, objid from caller))
select relation::regclass::text,
    format('begin read only; set local statement_timeout = 2000; set local role %s; '
        'select count(s::text) from (select row(q.*) from (%s) q limit 20) s', relowner::regrole, sql)
from query join pg_class on oid = relation order by 1
