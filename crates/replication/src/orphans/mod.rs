//! Orphan handling: the primary replays or discards orphans, and the node that committed them reverts them.
//!
//! **Invariant:** an orphan takes effect on every node through one transaction of a primary, or on no node.
//!
//! **Layers:** `gaps` · `table` ← `export` · `export_body` · `partial_rows` ← `replay` · `snapshot` ← `resolve` ·
//! `affected_rows` · `stranded` ← `revert` · `api`

mod affected_rows;
pub(crate) mod api;
mod export;
mod export_body;
mod gaps;
mod partial_rows;
mod replay;
pub(crate) mod resolve;
pub(crate) mod revert;
pub(crate) mod snapshot;
pub(crate) mod stranded;
mod table;
