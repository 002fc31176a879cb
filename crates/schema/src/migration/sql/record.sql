-- Records how much of the session's file is applied.
select synapsedb.record_migration({statements}, {checksum}, {is_complete})
