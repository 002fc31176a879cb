-- A new slot inherits the oldest catalog_xmin of all slots, until it passes another WAL record of the running transactions.
-- Creating a second slot writes such a record. Advances slot $1 past it, and returns its position.
with marker as materialized (
    select lsn, pg_catalog.pg_drop_replication_slot(slot_name)
    from pg_catalog.pg_create_logical_replication_slot($1::text || '_marker', 'pgoutput', true))
select end_lsn::text from marker, pg_catalog.pg_replication_slot_advance($1::text, lsn)
