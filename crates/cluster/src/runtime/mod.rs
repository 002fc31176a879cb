//! How the agent's loops are scheduled, stopped and monitored.

pub mod data_runtime;
pub mod tasks;
pub mod tick;
pub mod wait;
pub mod watchdog;
