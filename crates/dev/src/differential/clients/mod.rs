//! A differential test of several clients that share a small connection pool.
//!
//! A *schedule* is a total order of the clients' requests. Each client has one connection to a router and one to a
//! plain server, and must receive the same responses on both. The runner is independent of the generator, and can run
//! any schedule in which no request waits for another client. [`concurrent`] tests transactions that do wait.

mod campaign;
mod comparison;
pub mod concurrent;
mod connection;
mod fixture;
mod generator;
mod router;
mod rules;
mod runner;
mod schedule;
mod servers;

pub(super) use campaign::report;
pub use campaign::{Summary, run_seeds, shrink};
pub use fixture::Fixture;
pub use rules::Grammar;
pub use runner::{Difference, replay};
pub use schedule::Schedule;
