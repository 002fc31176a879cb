//! Checks a cluster against the recommendations for production, and provides the remedy for each finding.
//!
//! **Layers:** `facts` ← `rules`

mod facts;
mod rules;

pub use facts::{BackupFacts, ClusterFacts, NodeFacts, ServerFacts, XidAges};
pub use rules::{Finding, Severity, examine};
