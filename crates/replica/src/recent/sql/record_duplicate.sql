-- Records that a copy of a global transaction was skipped.
insert into synapsedb.duplicate_commit values ({row}) on conflict do nothing
