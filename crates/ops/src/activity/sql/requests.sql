-- The slot, ticket and body of the complete requests in the slots $1.
select slot, ticket, body from pg_catalog.unnest($1::text[]) slot, synapsedb.read_message('synapsedb_request_' || slot)
