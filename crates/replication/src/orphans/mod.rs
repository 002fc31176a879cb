//! What happens to orphans: the primary replays or discards them, and their own node reverts them.
//!
//! **Invariant:** an orphan takes effect on every node through one transaction of a primary, or on no node.
//!
//! **Layers:** `table` ← `staging` ← `export` · `references` ← `replay` · `snapshot` ← `resolve` · `copy` ←
//! `revert` · `api`

pub(crate) mod api;
mod copy;
mod export;
mod references;
mod replay;
pub(crate) mod resolve;
pub(crate) mod revert;
pub(crate) mod snapshot;
mod staging;
mod table;
