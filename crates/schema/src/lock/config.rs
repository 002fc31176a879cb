//! The configuration of the DDL lock.

use serde::{Deserialize, Serialize};

/// `[schema]`: the coordination of DDL.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// How DDL is handled while the global DDL lock is unavailable.
    pub without_majority: WithoutMajority,
}

/// How DDL is handled while the global DDL lock is unavailable.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum WithoutMajority {
    /// The DDL runs with a warning.
    #[default]
    Warn,
    /// The DDL fails.
    Refuse,
}
