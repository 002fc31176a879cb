//! Repeats a decoded transaction under row locks, and refuses it instead of resolving conflicts. Votes on global
//! transactions and the replay of orphans both use this.
//!
//! **Invariant:** a replayed transaction finds every row that it changes, and violates no constraint. The caller learns
//! the version of every replaced row, and decides whether the transaction had seen it.
//!
//! **Layers:** `refusal` · `staging` · `prepared` ← `session` ← `target` ← `batch` · `check_queue` ← `statement` ·
//! `constraints` ← `transaction` ← `versions` ← `truncate` · `other_shards` · `row_locks` ← `vote`

mod batch;
mod check_queue;
mod constraints;
mod other_shards;
mod prepared;
mod refusal;
mod row_locks;
mod session;
pub mod staging;
mod statement;
mod target;
mod transaction;
mod truncate;
mod versions;
mod vote;

pub use refusal::VoteError;
pub(crate) use row_locks::TRANSIT_MAX;
pub use session::connect;
pub use statement::StoredVersion;
pub use transaction::{Replay, WrittenRows};
pub(crate) use vote::VoteSession;
