//! A seeded differential test of a cluster against a plain PostgreSQL server.
//!
//! A *scenario* is a short script that runs in schemas of its own. The [`generator`] derives it from a seed while
//! running it on the plain server. It then runs at the cluster's write endpoint, with switchovers and concurrently with
//! other scenarios. Every response must equal the plain server's, the nodes must equal each other, and no node may
//! quarantine, resolve or repair anything.
//!
//! A second grammar generates scenarios with sharded tables, in which the cluster may refuse the statements that the
//! manual lists. [`clients`] interleaves several sessions on a small connection pool.

mod campaign;
pub mod clients;
mod command;
mod execution;
mod extended;
mod failure;
pub mod generator;
mod harness;
mod member;
mod mixed_versions;
mod reference;
mod refusals;
mod sandbox;
mod script;
mod shrink;
mod statistics;
mod target;

pub use campaign::{Campaign, Report};
pub use command::{Options, run};
pub use failure::{Failure, Symptom};
pub use harness::{Deployment, Harness};
pub use reference::{Expectation, Reference};
pub use sandbox::Outcome;
pub use script::{Script, Step};
pub use statistics::{Counts, Statistics};
