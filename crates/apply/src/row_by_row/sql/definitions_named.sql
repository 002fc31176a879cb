-- The definitions of the objects with the name $1, and whether they have no property that the definitions $2 lack.
select definitions::text, coalesce($2::jsonb @> definitions, false) from synapsedb.definitions_named($1) definitions
