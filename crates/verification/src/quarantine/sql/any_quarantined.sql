-- Whether a quarantined change can be retried, and the number of quarantined changes, up to a limit.
select exists (select from synapsedb.quarantine where message is not null),
    (select count(*) from (select from synapsedb.quarantine limit $1) counted)
