//! What the publisher, the apply workers and the voters share about global transactions: their state on this node, and
//! their form in the spool. The protocol itself is in `two_phase`.

pub mod branches;
pub mod copy;
pub mod read_leases;
pub mod server;
