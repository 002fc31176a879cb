-- Whether a table has, or had, a non-default conflict policy.
select exists (select from synapsedb.policy where schema_name = $1 and table_name = $2)::text
