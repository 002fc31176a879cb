//! The decision logic of SynapseDB, as pure functions and state machines.
//!
//! This crate does not perform I/O, read a clock, await or generate random numbers. Time and random values are
//! arguments, so the same inputs produce the same outputs in the same order on every node. Each module has one of four
//! shapes:
//!
//! | shape | signature | modules |
//! |---|---|---|
//! | **step** | `(now, event) -> Vec<Effect>` | [`backoff`], [`durability`], [`flow`], [`stall`] |
//! | | | [`prefetch`], [`parallel`], [`switchover`], [`two_phase`] |
//! | **plan** | `(desired, actual) -> Vec<Action>`; applying the plan leads to an empty plan | [`sequence`] |
//! | **decide** | `(facts) -> Decision` | [`ddl_lock`], [`deadlock`], [`delivery`], [`drift`], [`conflict`] |
//! | | | [`spool_limit`] |
//! | | | [`certificates`], [`disk`], [`doctor`], [`election`], [`gap`], [`hba`], [`link`], [`reseed`], [`suspect`] |
//! | | | [`failover`], [`guard`], [`outcome`], [`policy`], [`readiness`], [`source`], [`term`], [`verify`] |
//! | | | [`unanswered`] |
//! | **apply** | `(Command) -> Outcome` | [`configuration`], [`database`], [`job`], [`state`], [`zone`] |
//!
//! The other modules define shared types ([`ids`], [`lsn`], [`time`], [`version`], [`change`]) and track recent writes
//! ([`history`], [`rewrite`]).

pub mod backoff;
pub mod certificates;
pub mod change;
pub mod configuration;
pub mod conflict;
pub mod database;
pub mod ddl_lock;
pub mod deadlock;
pub mod delivery;
pub mod disk;
pub mod doctor;
pub mod drift;
pub mod durability;
pub mod election;
pub mod failover;
pub mod flow;
pub mod gap;
pub mod group;
pub mod guard;
pub mod hba;
pub mod history;
pub mod ids;
pub mod job;
pub mod lease;
pub mod link;
pub mod lsn;
pub mod outcome;
pub mod parallel;
pub mod policy;
pub mod prefetch;
pub mod progress;
pub mod readiness;
pub mod reseed;
pub mod rewrite;
pub mod sequence;
pub mod shard;
pub mod source;
pub mod spool_limit;
pub mod stall;
pub mod state;
pub mod suspect;
pub mod switchover;
pub mod term;
pub mod time;
pub mod two_phase;
pub mod unanswered;
pub mod verify;
pub mod version;
pub mod zone;
