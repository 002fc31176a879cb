-- The permanent relation whose file is number $2 in tablespace $1.
select oid from pg_class
where relfilenode = $2 and relpersistence = 'p'
    and reltablespace = (select case dattablespace when $1::oid then 0::oid else $1 end from pg_database where datname = current_database())
