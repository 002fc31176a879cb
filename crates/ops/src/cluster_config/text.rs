//! The cluster configuration as a TOML document, for display and editing.

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use synapsedb_core::configuration::Settings;
use synapsedb_core::ids::NodeId;
use toml_edit::DocumentMut;

use super::body::{ConfigBody, ConfigChange, Values, values};
use crate::config::flat;

/// The table that holds the overrides, by node ID.
const OVERRIDES: &str = "overrides";

/// Formats the configuration with the sections of `agent.toml`.
///
/// # Errors
/// A value has no TOML representation.
pub fn render(config: &ConfigBody) -> Result<String> {
    let mut document = DocumentMut::new();
    flat::insert(&mut document, &[], &flat::flatten(&config.settings))?;
    for (node, own) in &config.overrides {
        flat::insert(&mut document, &[OVERRIDES, &node.to_string()], &flat::flatten(own))?;
    }
    Ok(document.to_string())
}

/// The change that turns `current` into the document `edited`.
///
/// # Errors
/// The document is invalid.
pub fn difference(current: &ConfigBody, edited: &str) -> Result<ConfigChange> {
    let table: toml::Table = edited.trim_start_matches('\u{feff}').parse()?;
    let removed =
        |old: &Values| -> Values { old.keys().map(|key| (key.clone(), Value::Null)).collect() };
    let mut change = ConfigChange {
        version: Some(current.version),
        settings: removed(&current.settings),
        overrides: current.overrides.iter().map(|(node, own)| (*node, removed(own))).collect(),
    };
    for (path, value) in flat::flatten(&table) {
        let (node, name) =
            match path.strip_prefix(OVERRIDES).and_then(|rest| rest.strip_prefix('.')) {
                Some(rest) => {
                    let (node, name) = rest
                        .split_once('.')
                        .with_context(|| format!("{path}: expected [overrides.N]"))?;
                    (Some(node.parse::<NodeId>()?), name)
                }
                None => (None, path.as_str()),
            };
        let (key, scope) = (flat::full_key(name), change.scope(node));
        ensure!(scope.get(&key).is_none_or(Value::is_null), "{key} is set twice");
        let literal = flat::literal(name, &flat::parse(&value)).with_context(|| path.clone())?;
        scope.extend(values(&Settings::from([(key, literal)])));
    }
    change.settings.retain(|key, value| current.settings.get(key) != Some(value));
    change.overrides.retain(|node, own| {
        own.retain(|key, value| {
            current.overrides.get(node).and_then(|old| old.get(key)) != Some(value)
        });
        !own.is_empty()
    });
    Ok(change)
}
