-- One step of a user's merge: two rows, as objects of the table's types, become one.
select ({function}(synapsedb.typed($1, $2, {first}), synapsedb.typed($1, $2, {second})))::jsonb::text
