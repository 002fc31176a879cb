-- Records a failed retry of a quarantined change.
update synapsedb.quarantine set attempts = attempts + 1, reason = $2 where id = $1::bigint
