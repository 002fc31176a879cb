-- An expression: the OID of the function that reads the sequence values, if the role can use it.
case when pg_catalog.has_schema_privilege(pg_catalog.to_regnamespace('synapsedb'), 'usage')
    then pg_catalog.to_regproc('synapsedb.take_sequence_values')::pg_catalog.oid::pg_catalog.text
end
