-- Publishes a batch of objects after OID $1, and returns the last OID.
select coalesce(synapsedb.publish_large_objects($1::text::oid)::text, 'null')
