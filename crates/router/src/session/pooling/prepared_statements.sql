-- Replaces pg_prepared_statements in a client's query. For each statement that the client has prepared by Parse, the parameter has
-- the name on the server, the client's name and the text, all in hexadecimal.
select * from pg_catalog.pg_prepared_statements where not pg_catalog.starts_with(name, '__synapsedb_')
union all
select own.* from pg_catalog.jsonb_array_elements('$1') entry
left join pg_catalog.pg_prepared_statements p on p.name = pg_catalog.encode(pg_catalog.decode(entry ->> 0, 'hex'), 'escape'),
pg_catalog.jsonb_populate_record(p, pg_catalog.jsonb_build_object('from_sql', false,
    'name', pg_catalog.convert_from(pg_catalog.decode(entry ->> 1, 'hex'), pg_catalog.pg_client_encoding()),
    'statement', pg_catalog.convert_from(pg_catalog.decode(entry ->> 2, 'hex'), pg_catalog.pg_client_encoding()))) own
