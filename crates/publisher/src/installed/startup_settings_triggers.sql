-- Tables can predate the event triggers, and pg_upgrade does not keep internal triggers.
select synapsedb.refresh_settings_triggers(array(select oid from pg_catalog.pg_class where oid >= 16384))
