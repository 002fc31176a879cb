//! The local sources of a node's configuration: its file and the environment.

use std::path::{Path, PathBuf};

use synapsedb_core::configuration::Settings;
use synapsedb_core::ids::NodeId;

use super::document::{self, Variable, key_of_variable};
use super::flat;
use super::problem::Problems;

/// A configuration file and the environment variables that override it.
pub(crate) struct Sources {
    pub(super) name: String,
    pub(super) text: String,
    pub(super) environment: Vec<(String, String)>,
}

impl Sources {
    pub(crate) fn read(file: &Path) -> Result<Self, Problems> {
        let name = file.display().to_string();
        let text = std::fs::read_to_string(file).map_err(|error| {
            Problems::one(&name, format!("could not be read: {error}; specify an existing file"))
        })?;
        let environment =
            std::env::vars().filter(|(name, _)| key_of_variable(name).is_some()).collect();
        Ok(Self { name, text, environment })
    }

    /// The node and its directory, even if other keys are invalid.
    pub(super) fn node(&self) -> Option<(NodeId, PathBuf)> {
        let variables = Variable::place_all(self.text.len(), &Settings::new(), &self.environment);
        let (config, _) = document::read(&self.text, &variables, &mut Problems::new(&self.name))?;
        Some((config.node_id()?, config.node.data_dir))
    }

    /// The keys that the file sets.
    pub(crate) fn in_file(&self) -> Settings {
        self.text.parse::<toml::Table>().map(|table| flat::flatten(&table)).unwrap_or_default()
    }

    /// The keys of the file that have another value in the `cluster` settings.
    pub(crate) fn overridden(&self, cluster: &Settings) -> Vec<String> {
        let mut own = flat::without_aliases(self.in_file());
        own.retain(|key, value| {
            cluster.get(key).is_some_and(|shared| flat::text(shared) != flat::text(value))
        });
        own.into_keys().collect()
    }

    /// The environment variable that sets a key.
    pub(crate) fn variable_of(&self, key: &str) -> Option<&str> {
        let mut names = self.environment.iter().map(|(name, _)| name.as_str());
        names.find(|name| key_of_variable(name).as_deref() == Some(key))
    }
}
