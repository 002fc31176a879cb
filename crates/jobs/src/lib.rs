//! Jobs: long-running operations whose intent is recorded in Raft, and which the agents reconcile.
