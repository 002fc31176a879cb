-- The active subscriptions of this database. Only superusers can read pglogical's catalogs, but all roles see its
-- workers.
select subname::text from pg_subscription join pg_database d on d.oid = subdbid where datname = current_database() and subenabled
union all
select application_name from pg_stat_activity where datname = current_database() and application_name ~ '^pglogical apply '
