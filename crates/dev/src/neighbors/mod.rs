//! The bad-neighbor soak test: a ledger must stay correct and available during faults in other tables and databases.
//!
//! `events.toml` defines each kind of event as a script that causes a fault and checks the promised behavior.

mod campaign;
mod catalog;
mod fixture;
mod plan;
mod script;
mod workload;

pub use campaign::{Options, run};
