-- An expression: the OIDs of the functions for sequence values, separated by a space, if the role can use them.
case when pg_catalog.has_schema_privilege(pg_catalog.to_regnamespace('synapsedb'), 'usage') then pg_catalog.concat(
    pg_catalog.to_regproc('synapsedb.reachable_sequences')::pg_catalog.oid, ' ',
    pg_catalog.to_regproc('synapsedb.take_sequence_values')::pg_catalog.oid)
end
