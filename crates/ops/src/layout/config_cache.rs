//! `cluster-config.json`: a node's copy of the cluster configuration. The agent needs it before Raft starts, commands
//! need it without an agent, and it preserves the configuration when a restore discards the Raft log.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use serde::{Deserialize, Serialize};
use synapsedb_cluster::os::files::write_json;
use synapsedb_core::configuration::{Configuration, Rollout, Settings};
use synapsedb_core::ids::{Incarnation, NodeId};

const FILE: &str = "cluster-config.json";

/// The inherited copies of files that do not exist on this host, by their configured paths.
pub(crate) type Copies = BTreeMap<PathBuf, PathBuf>;

/// The contents of the file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Cache {
    pub(crate) configuration: Configuration,
    pub(crate) rollout: Rollout,
    pub(crate) copies: Copies,
    pub(crate) auto_conf: AutoConf,
}

/// The agent's changes to `postgresql.auto.conf`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct AutoConf {
    /// The incarnation whose data directory was changed.
    pub(crate) incarnation: Option<Incarnation>,
    /// The start time of the server that received `written`.
    pub(crate) postmaster_started: Option<String>,
    pub(crate) written: Settings,
    pub(crate) parameters: BTreeMap<String, AlteredParameter>,
}

/// Distinguishes the agent's values of a parameter from the operator's.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AlteredParameter {
    /// The operator's value, which returns when the cluster setting is removed.
    pub(crate) original: Option<String>,
    /// The values that the agent has written. A supervisor can restore a file with any of them.
    pub(crate) values: BTreeSet<String>,
}

impl Cache {
    /// The cache of a new node, which has no earlier settings to fall back to.
    pub(crate) fn initial(configuration: Configuration, node: NodeId) -> Self {
        let rollout = Rollout { in_effect: configuration.of(node), ..Rollout::default() };
        Self { configuration, rollout, ..Self::default() }
    }

    /// Reads the file in a node directory. A missing file is an empty configuration.
    pub(crate) fn read(dir: &Path) -> Result<Self> {
        let file = dir.join(FILE);
        match std::fs::read(&file) {
            Ok(bytes) => serde_json::from_slice(&bytes).with_context(|| {
                format!(
                    "{} is corrupt; remove it, and the agent fetches the configuration again",
                    file.display()
                )
            }),
            Err(error)
                if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) =>
            {
                Ok(Self::default())
            }
            Err(error) => Err(error).with_context(|| format!("could not read {}", file.display())),
        }
    }

    pub(crate) fn exists(dir: &Path) -> bool {
        dir.join(FILE).exists()
    }

    pub(crate) fn write(&self, dir: &Path) -> Result<()> {
        write_json(&dir.join(FILE), self, 0o600)
    }

    /// The cluster settings that the node uses.
    pub(crate) fn usable(&self, node: NodeId) -> Settings {
        self.rollout.usable(&self.configuration.of(node))
    }
}
