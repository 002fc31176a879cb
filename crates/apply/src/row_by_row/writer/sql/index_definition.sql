-- The expression and the operator of each column of an index, and the index's predicate.
select pg_catalog.format('(%s)%s%s', pg_catalog.pg_get_indexdef(x.indexrelid, k.place::integer, false),
        synapsedb.index_cast(x.indexrelid, k.place::integer),
        ' collate ' || nullif(x.indcollation[k.place - 1], 0)::pg_catalog.regcollation),
    (select 'operator(' || pg_catalog.quote_ident(n.nspname) || '.' || o.oprname || ')'
        from pg_catalog.pg_operator o join pg_catalog.pg_namespace n on n.oid = o.oprnamespace
        where o.oid = coalesce(e.conexclop[k.place], (
            select a.amopopr from pg_catalog.pg_opclass p join pg_catalog.pg_amop a on a.amopfamily = p.opcfamily
            where p.oid = k.class and a.amopstrategy = 3
                and (a.amoplefttype, a.amoprighttype) = (p.opcintype, p.opcintype)))),
    coalesce(pg_catalog.pg_get_expr(x.indpred, x.indrelid), 'true'),
    x.indnullsnotdistinct::text
from pg_catalog.pg_index x
join pg_catalog.pg_class i on i.oid = x.indexrelid
join pg_catalog.pg_class c on c.oid = x.indrelid
join pg_catalog.pg_namespace n on n.oid = c.relnamespace
left join pg_catalog.pg_constraint e on e.conindid = x.indexrelid and e.conexclop is not null
cross join lateral unnest(x.indclass::oid[]) with ordinality k (class, place)
where n.nspname = $1 and c.relname = $2 and i.relname = $3
order by k.place
