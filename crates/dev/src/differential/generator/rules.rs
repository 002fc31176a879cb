//! Loads the grammar: data types, weighted rules, and the fragments and queries that they use.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use serde::Deserialize;

/// The files that together form one TOML document.
const FILES: [(&str, &str); 6] = [
    ("scenario.toml", include_str!("grammar/scenario.toml")),
    ("fragments.toml", include_str!("grammar/fragments.toml")),
    ("data_types.toml", include_str!("grammar/data_types.toml")),
    ("tables.toml", include_str!("grammar/tables.toml")),
    ("dml.toml", include_str!("grammar/dml.toml")),
    ("ddl.toml", include_str!("grammar/ddl.toml")),
];

/// The files of the grammar for sharded tables.
const SHARDING_FILES: [(&str, &str); 5] = [
    ("sharding/scenario.toml", include_str!("grammar/sharding/scenario.toml")),
    ("sharding/expressions.toml", include_str!("grammar/sharding/expressions.toml")),
    ("sharding/queries.toml", include_str!("grammar/sharding/queries.toml")),
    ("sharding/writes.toml", include_str!("grammar/sharding/writes.toml")),
    ("sharding/ddl.toml", include_str!("grammar/sharding/ddl.toml")),
];

/// How the cluster stores a scenario's tables, which selects the grammar.
#[derive(Clone, Copy, Debug)]
pub enum Storage {
    /// No table is distributed.
    Replicated,
    /// Most tables are distributed.
    Sharded {
        /// The number of nodes that store a shard, or `None` for all nodes.
        replicas: Option<u16>,
    },
}

/// Everything that determines the scenario of a seed, except the PostgreSQL version.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Grammar {
    pub(super) scenario: Shape,
    /// The data types, by `pg_type.typname`.
    pub(super) types: BTreeMap<String, DataType>,
    /// The rules, by group and name.
    pub(super) rules: BTreeMap<String, BTreeMap<String, Rule>>,
    pub(super) fragments: BTreeMap<String, Vec<String>>,
    pub(super) lookups: BTreeMap<String, String>,
    #[serde(skip)]
    pub(super) catalog_query: String,
}

/// The size and composition of a scenario. `scenario.toml` describes the fields.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Shape {
    pub(super) types: usize,
    pub(super) opening: Vec<String>,
    pub(super) actions: usize,
    pub(super) weights: BTreeMap<Action, u64>,
    pub(super) begin: Vec<String>,
    pub(super) transaction: Block,
    pub(super) migration: Block,
    pub(super) compare_after_ddl_percent: u64,
    #[serde(default)]
    pub(super) binary_results: bool,
    #[serde(default)]
    runs_alone: bool,
}

/// The contents of a transaction block or a migration.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Block {
    pub(super) groups: Vec<String>,
    pub(super) rules_max: i64,
}

#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq, PartialOrd, Ord)]
#[serde(rename_all = "snake_case")]
pub(super) enum Action {
    Dml,
    Ddl,
    Setting,
    Transaction,
    Migration,
    Switchover,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct DataType {
    #[serde(default = "default_weight")]
    pub(super) weight: u64,
    /// The tags, separated by spaces.
    pub(super) tags: String,
    /// The statements that create a user-defined type.
    pub(super) create: Option<String>,
    /// A template for values that rarely repeat.
    pub(super) value: String,
    /// Templates for boundary values.
    #[serde(default)]
    pub(super) edges: Vec<String>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Rule {
    #[serde(default = "default_weight")]
    pub(super) weight: u64,
    /// Alternative templates.
    pub(super) sql: Vec<String>,
}

impl Storage {
    fn files(self) -> &'static [(&'static str, &'static str)] {
        match self {
            Self::Replicated => &FILES,
            Self::Sharded { .. } => &SHARDING_FILES,
        }
    }
}

impl Grammar {
    /// Returns the grammar that was compiled in.
    ///
    /// # Errors
    /// When it is invalid.
    pub fn built_in(storage: Storage) -> Result<Self> {
        let document: String = storage.files().iter().map(|(_, text)| *text).collect();
        Self::parse(&document, include_str!("grammar/catalog.sql"), storage)
    }

    /// Reads a copy of the directory `grammar`.
    ///
    /// # Errors
    /// When a file is missing or invalid.
    pub fn read(directory: &Path, storage: Storage) -> Result<Self> {
        let read = |name: &str| {
            let path = directory.join(name);
            fs::read_to_string(&path).with_context(|| format!("could not read {}", path.display()))
        };
        let document =
            storage.files().iter().map(|(name, _)| read(name)).collect::<Result<String>>()?;
        Self::parse(&document, &read("catalog.sql")?, storage)
    }

    /// Prevents a data type, or a rule named `group.rule`, from being chosen.
    ///
    /// # Errors
    /// When it does not exist.
    pub fn omit(&mut self, name: &str) -> Result<()> {
        let weight = match name.split_once('.') {
            Some((group, rule)) => {
                self.rules.get_mut(group).and_then(|rules| Some(&mut rules.get_mut(rule)?.weight))
            }
            None => self.types.get_mut(name).map(|data_type| &mut data_type.weight),
        };
        *weight.with_context(|| format!("rule or data type \"{name}\" does not exist"))? = 0;
        Ok(())
    }

    pub(crate) fn runs_alone(&self) -> bool {
        self.scenario.runs_alone
    }

    fn parse(document: &str, catalog_query: &str, storage: Storage) -> Result<Self> {
        let mut grammar: Self = toml::from_str(document).context("invalid grammar")?;
        if let Storage::Sharded { replicas } = storage {
            let replicas = replicas.map_or_else(|| "null".to_owned(), |count| count.to_string());
            grammar.fragments.insert("replicas".to_owned(), vec![replicas]);
        }
        let Shape { begin, transaction, migration, .. } = &grammar.scenario;
        ensure!(!begin.is_empty(), "invalid grammar: scenario.begin is empty");
        ensure!(
            !transaction.groups.is_empty() && !migration.groups.is_empty(),
            "invalid grammar: transactions and migrations need at least one group of rules"
        );
        Ok(Self { catalog_query: catalog_query.to_owned(), ..grammar })
    }
}

fn default_weight() -> u64 {
    1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn omitting_an_unknown_name_from_the_grammar_is_an_error() -> Result<()> {
        let mut grammar = Grammar::built_in(Storage::Replicated)?;
        grammar.omit("ltree")?;
        grammar.omit("ddl.change_type")?;
        assert!(grammar.omit("ddl.ltree").is_err());
        Ok(())
    }
}
