-- Whether a change waits in quarantine that can be tried again, and how many wait, up to a limit.
select exists (select from synapsedb.quarantine where message is not null),
    (select count(*) from (select from synapsedb.quarantine limit $1) counted)
