-- The transactions that have started to write a table with trigger $1, and their processes. $2 restricts them to earlier results.
select array_agg(distinct virtualtransaction), array_remove(array_agg(distinct pid), null) from pg_locks
where mode in ('RowExclusiveLock', 'AccessExclusiveLock') and granted and relation in (select tgrelid from pg_trigger where tgname = $1)
    and database = (select oid from pg_database where datname = current_database())
    and ($2::text[] is null or virtualtransaction = any ($2) or pid is null)
