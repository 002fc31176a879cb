-- Calls a user's merge function on two rows, which are JSON objects with the table's types.
select ({function}(synapsedb.typed($1, $2, {first}), synapsedb.typed($1, $2, {second})))::jsonb::text
