//! Background checks and repairs: conflicts with local writes that were decoded late, foreign key violations,
//! quarantined changes and divergent rows.

pub mod api;
pub mod foreign_keys;
pub mod gaps;
pub mod obsolete;
pub mod quarantine;
pub mod recheck;
pub mod verify;
