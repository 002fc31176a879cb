-- The rows of a table that have one of these writers: their values as text, their writer and their location.
select {values}t.xmin::text, t.ctid::text from only {table} as t
where t.xmin in (select pg_catalog.unnest({writers}::pg_catalog.xid[])){guard}
