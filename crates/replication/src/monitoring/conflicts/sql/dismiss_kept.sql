-- Releases the kept row of conflict $1, or all kept rows. The entries then expire like any other.
update synapsedb.conflict set kept_row = null where kept_row is not null and ($1::bigint is null or id = $1)
