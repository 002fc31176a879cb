//! Which transactions lie within their primary's term, and which are orphans. [`synapsedb_core::term`] has the rules.
//!
//! **Invariant:** a node applies another node's endpoint transaction only when no takeover can make it an orphan.
//!
//! **Layers:** `marker` · `changes` · `confirmed` · `limit` · `stranded` ← `rows` ← `scan` ← `tracker`

pub(crate) mod changes;
mod confirmed;
pub(crate) mod limit;
pub(crate) mod marker;
pub(crate) mod rows;
pub(crate) mod scan;
pub(crate) mod stranded;
mod tracker;

pub use tracker::{OwnState, TermTracker, Verdict};
