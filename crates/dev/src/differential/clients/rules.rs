//! Loads and expands the grammar of the clients' requests, which `grammar/README.md` describes.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, bail};
use serde::Deserialize;

use crate::differential::generator::draw;
use crate::differential::generator::template::{Placeholder, split};
use crate::sim::Chance;

/// Weighted rules, and the schema on which they run.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Grammar {
    #[serde(default)]
    pub(super) steps: usize,
    pub(super) rules: BTreeMap<String, Rule>,
    fragments: BTreeMap<String, Vec<String>>,
    #[serde(skip)]
    schema: String,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Rule {
    pub(super) weight: u64,
    /// The share of the schedules that use the rule; all by default.
    pub(super) percent: Option<u64>,
    /// Conditions, as in `${if:…}`.
    #[serde(default)]
    pub(super) when: String,
    pub(super) sql: Vec<String>,
}

/// Expands templates for one client.
pub(super) struct Expansion<'a> {
    pub(super) grammar: &'a Grammar,
    pub(super) chance: &'a mut Chance,
    /// The expansions of the fragments whose names start with `usual_`, which last for a schedule.
    pub(super) usual: &'a mut BTreeMap<String, String>,
    pub(super) client: u32,
    pub(super) conditions: &'a [(&'static str, bool)],
}

impl Grammar {
    /// Returns the grammar that was compiled in.
    ///
    /// # Errors
    /// When it is invalid.
    pub fn built_in() -> Result<Self> {
        Self::parse(include_str!("grammar/rules.toml"), include_str!("grammar/schema.sql"))
    }

    /// Returns the statements that create the tables and routines.
    pub fn schema(&self) -> &str {
        &self.schema
    }

    /// Reads a copy of the directory `grammar`.
    pub(crate) fn read(directory: &Path) -> Result<Self> {
        let read = |name: &str| {
            let path = directory.join(name);
            fs::read_to_string(&path).with_context(|| format!("could not read {}", path.display()))
        };
        Self::parse(&read("rules.toml")?, &read("schema.sql")?)
    }

    pub(crate) fn omit(&mut self, name: &str) -> Result<()> {
        let rule = self.rules.get_mut(name);
        rule.with_context(|| format!("rule \"{name}\" does not exist"))?.weight = 0;
        Ok(())
    }

    pub(super) fn parse(rules: &str, schema: &str) -> Result<Self> {
        let grammar: Self = toml::from_str(rules).context("invalid grammar")?;
        Ok(Self { schema: schema.to_owned(), ..grammar })
    }
}

impl Expansion<'_> {
    /// Expands one of the templates whose conditions hold.
    pub(super) fn choose(&mut self, templates: &[impl AsRef<str>]) -> Result<Option<String>> {
        let mut candidates: Vec<(u64, &str)> =
            templates.iter().map(|template| (1, template.as_ref())).collect();
        while let Some(template) = draw(self.chance, &mut candidates) {
            if let Some(text) = self.expand(template)? {
                return Ok(Some(text));
            }
        }
        Ok(None)
    }

    /// Evaluates a list such as `idle,!read`.
    pub(super) fn holds(&self, conditions: &str) -> Result<bool> {
        for condition in conditions.split_terminator(',') {
            let name = condition.trim_start_matches('!');
            match self.conditions.iter().find(|(known, _)| *known == name) {
                Some((_, value)) if *value == condition.starts_with('!') => return Ok(false),
                Some(_) => {}
                None => bail!("invalid grammar: unrecognized condition \"{name}\""),
            }
        }
        Ok(true)
    }

    pub(super) fn fragment(&mut self, name: &str) -> Result<Option<String>> {
        if let Some(text) = self.usual.get(name) {
            return Ok(Some(text.clone()));
        }
        let grammar = self.grammar;
        let templates = grammar
            .fragments
            .get(name)
            .with_context(|| format!("fragment \"{name}\" does not exist"))?;
        let text = self.choose(templates.as_slice())?;
        if name.starts_with("usual_") {
            self.usual.extend(text.clone().map(|text| (name.to_owned(), text)));
        }
        Ok(text)
    }

    fn expand(&mut self, mut template: &str) -> Result<Option<String>> {
        let mut text = String::new();
        while let Some((before, placeholder, rest)) = split(template)? {
            let part = match placeholder {
                Placeholder::Alternatives(templates) => self.choose(templates.as_slice())?,
                Placeholder::Range(low, high) => {
                    Some(self.chance.between(low, high + 1).to_string())
                }
                Placeholder::Percent(percent) => self.chance.percent(percent).then(String::new),
                Placeholder::Symbol { name: "if", arguments, .. } => {
                    self.holds(arguments)?.then(String::new)
                }
                Placeholder::Symbol { name: "client", .. } => Some(self.client.to_string()),
                Placeholder::Symbol { name, .. } => self.fragment(name)?,
            };
            let Some(part) = part else { return Ok(None) };
            text.extend([before, part.as_str()]);
            template = rest;
        }
        Ok(Some(text + template))
    }
}
