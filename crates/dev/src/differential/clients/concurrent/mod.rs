//! A differential test of concurrent transactions, in the manner of PostgreSQL's isolation tester.
//!
//! A *schedule* interleaves the statements of up to three sessions, which may wait for each other. The runner records
//! its *history* on the cluster. The oracle then searches for a *witness*: an execution on a plain server that has the
//! same responses, and keeps the order of all statements that did not overlap in time.

mod campaign;
mod finding;
mod fixture;
mod generator;
mod history;
mod lock_monitor;
mod oracle;
mod runner;
mod schedule;
mod search;
mod sessions;
mod summary;

pub use campaign::{Workload, run};
pub use finding::Anomaly;
pub use fixture::Fixture;
pub use generator::built_in_grammar;
pub use schedule::Schedule;
pub use summary::Summary;
