-- One step of a user's merge: two rows, as objects of the table's types, become one.
select ({function}(synapsedb.typed($1, $2, $3), synapsedb.typed($1, $2, $4)))::jsonb::text
