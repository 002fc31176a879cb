//! Turns a client's messages into the bytes for its server. Performs no I/O.
//!
//! `plan` decides what happens to one message, with `query` for the simple protocol and `extended` for the extended
//! one. `execute` carries out the plan. Pooling and sharding take part only through the traits of `session::modules`.

mod dumps;
mod execute;
mod extended;
mod hidden;
mod message;
mod missing_sync;
mod notes;
mod plan;
mod query;
mod signals;
mod unexamined;

pub(super) use execute::{Output, forward};
pub(super) use hidden::{NOBODY, TRIED_OUT};
pub(super) use message::{BindNames, Message};
pub(super) use plan::{Plan, Planner};
pub(super) use unexamined::ANYTHING;
