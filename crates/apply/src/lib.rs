//! Applies the transactions of one origin in commit order, each within exactly one local transaction.
//!
//! Each origin has one *apply worker*. All apply workers of a *generation* share the progress that the server has
//! reported. When the connection to the server is lost, the generation ends, and the next generation queries the
//! progress again.
//!
//! The `worker` applies a transaction in one of four ways, which do not know each other: in `runs` of similar small
//! transactions, as pipelined statements on the `fast_path`, in `parallel` in a `pool` of further sessions, or
//! `row_by_row` with conflict resolution.
//!
//! **Layers:** `source` · `failure` · `installed` · `row_transfer` ← `session` · `input` · `progress` · `read_waits`
//! ← `plan` ← `pool` ← `pipeline` ← `catalog` · `other_shards` · `pending_ddl` ← `truncate` ← `runs` · `fast_path` ·
//! `parallel` · `row_by_row` ← `worker` · `prefetch` ← `task` ← `restored`

mod catalog;
mod failure;
mod fast_path;
mod input;
pub mod installed;
mod other_shards;
mod parallel;
pub mod pending_ddl;
mod pipeline;
mod plan;
mod pool;
mod prefetch;
mod progress;
mod read_waits;
pub mod restored;
mod row_by_row;
pub mod row_transfer;
mod runs;
mod session;
mod source;
mod task;
mod truncate;
mod worker;

pub use progress::{aborts_advance_progress, settle_progress, verify_progress};
pub use source::Source;
pub use task::run;
