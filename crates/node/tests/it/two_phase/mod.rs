//! Two-phase commit on real servers: contended workloads, and histories with faults at chosen steps of the protocol.

mod costs;
mod fixture;
mod histories;
mod scopes;
mod substitutes;
mod workloads;
