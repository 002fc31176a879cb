-- The distinct versions of the rows in a range of pages.
select {version} from (
    select distinct t.xmin as writer from only {table} t where t.ctid >= '({first},0)' and t.ctid < '({end},0)') o
