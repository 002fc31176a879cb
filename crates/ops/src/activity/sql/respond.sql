-- Writes the response $3 to the request with ticket $2 in slot $1.
select synapsedb.write_message('synapsedb_response_' || $1::text, $2, $3)
