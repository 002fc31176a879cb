//! The schema manager: coordinates DDL, runs migrations and detects schema drift.

pub mod drift;
pub mod installed;
pub mod lock;
pub mod maintenance;
pub mod migration;
