-- Drops an invalid index, which exists on this node only, without delaying the users of its table for long.
set session_replication_role = replica;
set lock_timeout = '500ms';
drop index {index}
