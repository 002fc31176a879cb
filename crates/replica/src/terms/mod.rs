//! Which transactions lie within their primary's term, and which are orphans. [`synapsedb_core::term`] has the rules.
//!
//! **Invariant:** a node applies another node's endpoint transaction only when no takeover can make it an orphan.
//!
//! **Layers:** `marker` · `changes` · `confirmed` · `limit` · `stranded` ← `rows` ← `scan` ← `tracker`

pub mod changes;
mod confirmed;
pub mod limit;
pub mod marker;
pub mod rows;
pub mod scan;
pub mod stranded;
mod tracker;

pub use tracker::{OwnState, TermTracker, Verdict};
