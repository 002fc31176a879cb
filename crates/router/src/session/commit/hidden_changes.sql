-- What unknown code has done in this transaction that logical decoding omits: whether it has changed global objects,
-- which sequences it has used (one more than `SEQUENCES_MAX`), and whether it has created code that runs during the commit. The counters can include
-- the session's earlier transactions, which only costs a needless wait.
select 'synapsedb.hidden_changes',
    pg_catalog.pg_current_xact_id_if_assigned() is not null and (not counts
        or pg_catalog.pg_stat_get_xact_tuples_updated('pg_catalog.pg_shdepend'::pg_catalog.regclass) operator(pg_catalog.>) 0
        or exists (
            select from pg_catalog.unnest('{pg_catalog.pg_authid, pg_catalog.pg_auth_members, pg_catalog.pg_database,
                pg_catalog.pg_db_role_setting, pg_catalog.pg_tablespace, pg_catalog.pg_parameter_acl,
                pg_catalog.pg_shdescription, pg_catalog.pg_event_trigger}'::pg_catalog.regclass[]) as catalog
            where 0 operator(pg_catalog.<) any (array[pg_catalog.pg_stat_get_xact_tuples_inserted(catalog),
                pg_catalog.pg_stat_get_xact_tuples_updated(catalog), pg_catalog.pg_stat_get_xact_tuples_deleted(catalog)]))),
    case when pg_catalog.pg_current_xact_id_if_assigned() is not null then pg_catalog.array_to_string(array(
        select l.relation from pg_catalog.pg_lock_status() l
        where l.pid operator(pg_catalog.=) pg_catalog.pg_backend_pid() and l.mode operator(pg_catalog.=) 'RowExclusiveLock'
            and (select relkind operator(pg_catalog.=) 'S' and relpersistence operator(pg_catalog.<>) 't'
                from pg_catalog.pg_class where oid operator(pg_catalog.=) l.relation) limit 1001), ' ')
    end,
    pg_catalog.pg_current_xact_id_if_assigned() is not null and (not counts
        or pg_catalog.pg_stat_get_xact_tuples_inserted('pg_catalog.pg_trigger'::pg_catalog.regclass) operator(pg_catalog.>) 0)
    or exists (
        select from pg_catalog.pg_cursor()
        where is_holdable and creation_time operator(pg_catalog.>=) pg_catalog.now())
from (values (pg_catalog.current_setting('track_counts')::pg_catalog.bool)) settings (counts)
