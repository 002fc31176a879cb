//! Expands templates to SQL, binding their symbols to the tables, columns and rows that exist on the plain server.
//!
//! An expansion returns `None` if the template does not apply, for example because no table has the required tags. The
//! caller then tries another alternative.

use std::collections::BTreeMap;
use std::rc::Rc;

use anyhow::{Context as _, Result};
use serde::Deserialize;

use super::rules::Grammar;
use super::template::{self, Placeholder};
use crate::differential::sandbox::Sandbox;
use crate::sim::Chance;

/// The share of boundary values among all values.
const EDGE_PERCENT: u64 = 20;
/// Stands for the argument of a fragment or lookup.
const ARGUMENT: &str = "$@";
/// Starts alternatives that are chosen last, and therefore separately for each copy of a repeated text.
const SPELLINGS: &str = "~{";

/// A table, column or data type. Tables and columns are rows of `catalog.sql`.
#[derive(Debug, Deserialize)]
struct Entity {
    /// The table of a column.
    table: Option<String>,
    /// The data type whose tags also apply.
    data_type: Option<String>,
    /// The tags, separated by spaces.
    tags: String,
    /// Templates by attribute name.
    #[serde(flatten)]
    attributes: BTreeMap<String, Option<String>>,
}

impl Entity {
    fn name(&self) -> Option<&String> {
        self.attributes.get("name")?.as_ref()
    }
}

/// The symbols that keep their meaning until the end of a rule.
#[derive(Clone, Default)]
struct Bindings {
    entities: BTreeMap<String, Rc<Entity>>,
    texts: BTreeMap<String, String>,
}

/// The state from which the statements of one scenario are generated.
pub(super) struct Expander<'a> {
    pub(super) chance: Chance,
    pub(super) sandbox: Sandbox,
    grammar: &'a Grammar,
    major_version: u32,
    data_types: Vec<Rc<Entity>>,
    /// Tables and columns, or `None` if they may have changed.
    catalog: Option<Vec<Rc<Entity>>>,
    bindings: Bindings,
    last_number: u64,
}

impl<'a> Expander<'a> {
    pub(super) async fn new(
        grammar: &'a Grammar,
        sandbox: Sandbox,
        major_version: u32,
        seed: u64,
    ) -> Result<Self> {
        sandbox.query(&format!("prepare catalog as {}", grammar.catalog_query)).await?;
        Ok(Self {
            chance: Chance::new(seed),
            sandbox,
            grammar,
            major_version,
            data_types: Vec::new(),
            catalog: None,
            bindings: Bindings::default(),
            last_number: 0,
        })
    }

    /// Makes a data type available to `${type}`.
    pub(super) fn add_type(&mut self, name: &str) {
        let attributes = BTreeMap::from([
            ("name".to_owned(), Some(name.to_owned())),
            ("value".to_owned(), Some(format!("(${{value:{name}}})::{name}"))),
        ]);
        let data_type = Some(name.to_owned());
        let entity = Entity { table: None, data_type, tags: String::new(), attributes };
        self.data_types.push(Rc::new(entity));
    }

    pub(super) fn invalidate_catalog(&mut self) {
        self.catalog = None;
    }

    /// Returns the names of the tables.
    pub(super) async fn tables(&mut self) -> Result<Vec<String>> {
        let tables = self.children(None).await?;
        Ok(tables.iter().filter_map(|table| table.name().cloned()).collect())
    }

    /// Expands one of a rule's templates to query strings of one line each, optionally for a given `${table}`.
    pub(super) async fn statements(
        &mut self,
        templates: &[String],
        table: Option<&String>,
    ) -> Result<Vec<String>> {
        self.bindings = Bindings::default();
        if table.is_some() {
            let entity = self.children(None).await?.into_iter().find(|each| each.name() == table);
            self.bindings.entities.extend(entity.map(|entity| ("table".to_owned(), entity)));
        }
        let text = self.choose(templates.iter().map(String::as_str).collect()).await?;
        let text = self.expand(&text.unwrap_or_default().replace(SPELLINGS, "${")).await?;
        let text = single_line(&text.unwrap_or_default());
        let statements = text.split(";;").map(str::trim).filter(|sql| !sql.is_empty());
        Ok(statements.map(str::to_owned).collect())
    }

    async fn choose(&mut self, mut alternatives: Vec<&str>) -> Result<Option<String>> {
        while !alternatives.is_empty() {
            let index = self.chance.below(alternatives.len() as u64) as usize;
            let bindings = self.bindings.clone();
            if let Some(text) = self.expand(alternatives.swap_remove(index)).await? {
                return Ok(Some(text));
            }
            self.bindings = bindings;
        }
        Ok(None)
    }

    async fn expand(&mut self, template: &str) -> Result<Option<String>> {
        let template = single_line(template);
        let (mut text, mut rest) = (String::new(), template.as_str());
        while let Some((before, placeholder, after)) = template::split(rest)? {
            let Some(value) = Box::pin(self.resolve(placeholder)).await? else { return Ok(None) };
            text.extend([before, value.as_str()]);
            rest = after;
        }
        Ok(Some(text + rest))
    }

    async fn resolve(&mut self, placeholder: Placeholder<'_>) -> Result<Option<String>> {
        let (name, attribute, arguments) = match placeholder {
            Placeholder::Alternatives(alternatives) => return self.choose(alternatives).await,
            Placeholder::Range(low, high) => {
                return Ok(Some(self.chance.between(low, high + 1).to_string()));
            }
            Placeholder::Percent(percent) => {
                return Ok(self.chance.percent(percent).then(String::new));
            }
            Placeholder::Symbol { name, attribute, arguments } => (name, attribute, arguments),
        };
        let stem = name.trim_end_matches(|character: char| character.is_ascii_digit());
        if matches!(stem, "table" | "column" | "type") {
            let Some(entity) = self.bind(name, stem, arguments).await? else { return Ok(None) };
            if attribute == "bind" {
                return Ok(Some(String::new()));
            }
            let template = entity.attributes.get(attribute);
            return match template.with_context(|| format!("{stem}.{attribute} does not exist"))? {
                Some(template) => self.expand(template).await,
                None => Ok(None),
            };
        }
        if let Some(text) = self.bindings.texts.get(name) {
            return Ok(Some(text.clone()));
        }
        let text = self.evaluate(stem, arguments).await?;
        if let Some(text) = text.as_ref().filter(|_| stem != name) {
            self.bindings.texts.insert(name.to_owned(), text.clone());
        }
        Ok(text)
    }

    async fn evaluate(&mut self, symbol: &str, argument: &str) -> Result<Option<String>> {
        let grammar = self.grammar;
        match symbol {
            "new" => {
                self.last_number += 1;
                Ok(Some(self.last_number.to_string()))
            }
            "since" => Ok((self.major_version >= argument.parse::<u32>()?).then(String::new)),
            "autocommit" => Ok((!self.sandbox.in_transaction()).then(String::new)),
            "value" => {
                let data_type = grammar.types.get(argument);
                let data_type = data_type.with_context(|| format!("unknown type {argument}"))?;
                match !data_type.edges.is_empty() && self.chance.percent(EDGE_PERCENT) {
                    true => self.choose(data_type.edges.iter().map(String::as_str).collect()).await,
                    false => self.expand(&data_type.value).await,
                }
            }
            _ => match grammar.fragments.get(symbol) {
                Some(fragment) => {
                    let templates: Vec<_> =
                        fragment.iter().map(|text| text.replace(ARGUMENT, argument)).collect();
                    self.choose(templates.iter().map(String::as_str).collect()).await
                }
                None => self.look_up(symbol, argument).await,
            },
        }
    }

    async fn look_up(&mut self, symbol: &str, argument: &str) -> Result<Option<String>> {
        let grammar = self.grammar;
        let query =
            grammar.lookups.get(symbol).with_context(|| format!("unknown symbol {symbol}"))?;
        let Some(query) = self.expand(&query.replace(ARGUMENT, argument)).await? else {
            return Ok(None);
        };
        let mut rows = self.sandbox.query(&query).await?;
        rows.sort();
        Ok((!rows.is_empty()).then(|| self.chance.one_of(&rows).clone()))
    }

    /// Returns the entity of a symbol. The first use chooses one to which no other symbol is bound.
    async fn bind(&mut self, name: &str, stem: &str, tags: &str) -> Result<Option<Rc<Entity>>> {
        if let Some(entity) = self.bindings.entities.get(name) {
            return Ok(self.has_tags(entity, tags).then(|| entity.clone()));
        }
        let mut candidates = match stem {
            "type" => self.data_types.clone(),
            "table" => self.children(None).await?,
            _ => match Box::pin(self.bind("table", "table", "")).await? {
                Some(table) => self.children(table.name()).await?,
                None => Vec::new(),
            },
        };
        candidates.retain(|entity| {
            let is_bound = self.bindings.entities.values().any(|bound| Rc::ptr_eq(bound, entity));
            !is_bound && self.has_tags(entity, tags)
        });
        if candidates.is_empty() {
            return Ok(None);
        }
        let entity = self.chance.one_of(&candidates).clone();
        self.bindings.entities.insert(name.to_owned(), entity.clone());
        Ok(Some(entity))
    }

    fn has_tags(&self, entity: &Entity, required: &str) -> bool {
        let data_type = entity.data_type.as_ref().and_then(|name| self.grammar.types.get(name));
        let inherited = data_type.map_or("", |data_type| data_type.tags.as_str());
        let has =
            |tag: &str| entity.tags.split(' ').chain(inherited.split(' ')).any(|own| own == tag);
        required.split_terminator(',').all(|tag| match tag.strip_prefix('!') {
            Some(tag) => !has(tag),
            None => has(tag),
        })
    }

    /// Returns the columns of a table, or the tables.
    async fn children(&mut self, table: Option<&String>) -> Result<Vec<Rc<Entity>>> {
        if self.catalog.is_none() {
            let mut rows = self.sandbox.query("execute catalog").await?;
            rows.sort();
            let entities = rows.iter().map(|row| serde_json::from_str::<Entity>(row).map(Rc::new));
            self.catalog = Some(entities.collect::<Result<_, _>>()?);
        }
        let entities = self.catalog.iter().flatten();
        Ok(entities.filter(|entity| entity.table.as_ref() == table).cloned().collect())
    }
}

fn single_line(text: &str) -> String {
    text.split_ascii_whitespace().collect::<Vec<_>>().join(" ")
}
