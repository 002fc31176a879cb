-- Every function's schema and name, and whether a function of that name may do anything whenever it is called.
SELECT n.nspname::pg_catalog.text, p.proname::pg_catalog.text, pg_catalog.bool_or(p.provolatile OPERATOR(pg_catalog.=) 'v')
FROM pg_catalog.pg_proc p
JOIN pg_catalog.pg_namespace n ON n.oid OPERATOR(pg_catalog.=) p.pronamespace
WHERE p.prokind OPERATOR(pg_catalog.<>) 'p'
GROUP BY 1, 2
