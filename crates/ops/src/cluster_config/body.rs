//! The JSON bodies of the configuration routes.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use synapsedb_core::configuration::Settings;
use synapsedb_core::ids::NodeId;
use utoipa::ToSchema;

use crate::config::flat;

/// Values by dotted key.
pub type Values = BTreeMap<String, serde_json::Value>;

/// The cluster configuration and its state on each node.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct ConfigBody {
    /// Increases with every change.
    pub version: u64,
    /// The settings of all nodes, by dotted key.
    #[schema(value_type = Object)]
    pub settings: Values,
    /// The settings of individual nodes, by node ID.
    #[schema(value_type = Object)]
    pub overrides: BTreeMap<NodeId, Values>,
    /// Describes the most recent change if it was an automatic rollback.
    pub rollback: Option<String>,
    /// The members.
    pub nodes: Vec<NodeConfigBody>,
}

/// The state of the configuration on one node.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct NodeConfigBody {
    /// The node ID.
    pub node: u16,
    /// The version that the node has received; null if the node does not respond.
    pub version: Option<u64>,
    /// The keys whose changes await a restart.
    pub pending_restart: Vec<String>,
    /// The keys of the node's `agent.toml` that the cluster configuration overrides.
    pub overridden: Vec<String>,
    /// The reasons why settings are not in effect.
    pub problems: Vec<String>,
    /// The warnings about `postgres.hba` and `router.hba`.
    #[serde(default)]
    pub host_rule_warnings: Vec<String>,
}

/// The configured values of the members that respond.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct EffectiveBody {
    /// One entry for each node and key.
    pub settings: Vec<EffectiveSetting>,
    /// The members that could not report their values, each with the error.
    pub errors: Vec<String>,
}

/// The configured value of a key on one node.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct EffectiveSetting {
    /// The node ID.
    pub node: u16,
    /// The dotted key.
    pub key: String,
    /// The value as text.
    pub value: String,
    /// `default`, `server`, `agent.toml`, `cluster`, `override`, `rollback`, `environment` or `ALTER SYSTEM`.
    pub source: String,
    /// Whether the value takes effect only at the next restart.
    pub pending_restart: bool,
}

/// A change of the cluster configuration. It is applied completely or not at all.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct ConfigChange {
    /// If set, the change is refused unless the configuration has this version.
    pub version: Option<u64>,
    /// The new values for all nodes, by dotted key. Null removes a key.
    #[schema(value_type = Object)]
    pub settings: Values,
    /// The same for individual nodes, by node ID.
    #[schema(value_type = Object)]
    pub overrides: BTreeMap<NodeId, Values>,
}

impl ConfigChange {
    /// The new values for one node, or for all.
    pub fn scope(&mut self, node: Option<NodeId>) -> &mut Values {
        match node {
            Some(node) => self.overrides.entry(node).or_default(),
            None => &mut self.settings,
        }
    }
}

pub(super) fn values(settings: &Settings) -> Values {
    let json = |literal: &str| serde_json::to_value(flat::parse(literal)).unwrap_or_default();
    settings.iter().map(|(key, literal)| (key.clone(), json(literal))).collect()
}
