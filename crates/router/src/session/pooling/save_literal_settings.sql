-- Saves the current values of these parameters for the transaction, and returns them as JSON in hexadecimal.
select '{tag}', {statement}, pg_catalog.encode(pg_catalog.convert_to(pg_catalog.set_config('synapsedb.saved_settings',
    pg_catalog.jsonb_object_agg(name, pg_catalog.current_setting(name))::pg_catalog.text, true), 'UTF8'), 'hex')
from pg_catalog.string_to_table('{names},search_path,role', ',') name
