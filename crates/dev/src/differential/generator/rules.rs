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

/// Everything that determines the scenario of a seed, except the PostgreSQL version.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Grammar {
    pub(super) scenario: Shape,
    /// By `pg_type.typname`.
    pub(super) types: BTreeMap<String, DataType>,
    /// By group and name.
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
    pub(super) transaction: Block,
    pub(super) migration: Block,
    pub(super) compare_after_ddl_percent: u64,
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
    /// Separated by spaces.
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

impl Grammar {
    /// Returns the grammar that was compiled in.
    ///
    /// # Errors
    /// When it is invalid.
    pub fn built_in() -> Result<Self> {
        Self::parse(&FILES.map(|(_, text)| text).concat(), include_str!("grammar/catalog.sql"))
    }

    /// Reads a copy of the directory `grammar`.
    ///
    /// # Errors
    /// When a file is missing or invalid.
    pub fn read(directory: &Path) -> Result<Self> {
        let read = |name: &str| {
            let path = directory.join(name);
            fs::read_to_string(&path).with_context(|| format!("could not read {}", path.display()))
        };
        let document = FILES.iter().map(|(name, _)| read(name)).collect::<Result<String>>()?;
        Self::parse(&document, &read("catalog.sql")?)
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

    fn parse(document: &str, catalog_query: &str) -> Result<Self> {
        let grammar: Self = toml::from_str(document).context("invalid grammar")?;
        let Shape { transaction, migration, .. } = &grammar.scenario;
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
    fn only_existing_names_can_be_omitted() -> Result<()> {
        let mut grammar = Grammar::built_in()?;
        grammar.omit("ltree")?;
        grammar.omit("ddl.change_type")?;
        assert!(grammar.omit("ddl.ltree").is_err());
        Ok(())
    }
}
