//! Converts between TOML documents, user input, and settings by dotted key.

use anyhow::{Context as _, Result, bail, ensure};
use serde::Serialize;
use synapsedb_core::configuration::Settings;
use synapsedb_core::configuration::key::{self, PARAMETERS};
use toml::{Table, Value};
use toml_edit::{DocumentMut, Item, TableLike};

use super::problem::explain;
use super::{AgentConfig, host_rules};

/// The keys that stand for a PostgreSQL parameter, with its name and the unit of their values.
const ALIASES: [(&str, &str, &str); 2] = [
    ("postgres.max_connections", "max_connections", ""),
    ("postgres.shared_buffers_mb", "shared_buffers", "MB"),
];

/// The full key for a name as a user writes it. A name outside the agent's sections is a PostgreSQL parameter.
pub fn full_key(name: &str) -> String {
    let name = name.trim().to_ascii_lowercase();
    if let Some((_, parameter, _)) = ALIASES.iter().find(|(alias, ..)| *alias == name) {
        return format!("{PARAMETERS}{parameter}");
    }
    // A dotted name is not guessed to be a parameter: PostgreSQL accepts any, including a misspelled key.
    if name.contains('.') || is_section(&name) { name } else { format!("{PARAMETERS}{name}") }
}

/// Whether `agent.toml` has a section of this name.
pub(crate) fn is_section(name: &str) -> bool {
    Table::try_from(AgentConfig::default()).is_ok_and(|sections| sections.contains_key(name))
}

/// Fails if a key of the agent does not exist, and suggests a similar one.
pub(crate) fn check_exists(key: &str) -> Result<()> {
    match toml::from_str::<AgentConfig>(&format!("{key} = 0")) {
        Err(error) if error.message().starts_with("unknown field") => {
            bail!(explain(error.message()))
        }
        _ => Ok(()),
    }
}

/// The shortest name that [`full_key`] expands to a key.
pub fn short_key(key: &str) -> &str {
    key::parameter(key).filter(|name| !name.contains('.')).unwrap_or(key)
}

/// The stored form of a value that a user gave for `name`. A string is converted to the type of the key.
pub(crate) fn literal(name: &str, value: &Value) -> Result<String> {
    let (key, given) = (full_key(name), text(&value.to_string()));
    if key::parameter(&key).is_some() {
        ensure!(!value.is_array() && !value.is_table(), "expected a string, a number or a boolean");
        ensure!(!given.contains(['\n', '\r', '\0']), "the value must be a single line");
        let alias = ALIASES.iter().find(|(alias, ..)| alias.eq_ignore_ascii_case(name.trim()));
        return Ok(Value::String(given + alias.map_or("", |(.., unit)| unit)).to_string());
    }
    if key == host_rules::KEY {
        return Ok(host_rules::value(&given)?.to_string());
    }
    let default = flatten(&AgentConfig::default()).get(&key).map(|literal| parse(literal));
    let typed = match (default, given.trim().to_ascii_lowercase().as_str()) {
        (Some(Value::String(_)), _) => Value::String(given),
        (Some(Value::Boolean(_)), "true" | "on" | "yes" | "1") => Value::Boolean(true),
        (Some(Value::Boolean(_)), "false" | "off" | "no" | "0") => Value::Boolean(false),
        _ => match parse(given.trim()) {
            Value::Table(_) => bail!("set the keys of a section individually"),
            Value::Datetime(_) => Value::String(given),
            typed => typed,
        },
    };
    Ok(typed.to_string())
}

/// The value of a TOML literal. Any other text is a string.
pub(crate) fn parse(literal: &str) -> Value {
    literal.parse().unwrap_or_else(|_| Value::String(literal.to_owned()))
}

/// The value of a TOML literal without quotes.
pub(crate) fn text(literal: &str) -> String {
    match parse(literal) {
        Value::String(text) => text,
        other => other.to_string(),
    }
}

/// The values of a configuration by dotted key. An array is one value.
pub(crate) fn flatten(config: &impl Serialize) -> Settings {
    let mut settings = Settings::new();
    let mut tables = vec![(String::new(), Table::try_from(config).unwrap_or_default())];
    while let Some((prefix, table)) = tables.pop() {
        for (name, value) in table {
            let key = format!("{prefix}{}", name.to_ascii_lowercase());
            match value {
                Value::Table(table) => tables.push((format!("{key}."), table)),
                value => drop(settings.insert(key, value.to_string())),
            }
        }
    }
    settings
}

/// Replaces the keys that stand for PostgreSQL parameters. An explicit parameter takes precedence.
pub(crate) fn without_aliases(mut settings: Settings) -> Settings {
    for (alias, parameter, unit) in ALIASES {
        if let Some(value) = settings.remove(alias) {
            settings
                .entry(format!("{PARAMETERS}{parameter}"))
                .or_insert(format!("\"{value}{unit}\""));
        }
    }
    settings
}

/// The sections and the name of a key. The name of a parameter can contain dots.
pub(super) fn path(key: &str) -> Vec<&str> {
    key::parameter(key)
        .map_or_else(|| key.split('.').collect(), |name| vec!["postgres", "settings", name])
}

/// Sets keys in a document, below the table `prefix`, and preserves everything else.
pub(crate) fn insert(
    document: &mut DocumentMut,
    prefix: &[&str],
    settings: &Settings,
) -> Result<()> {
    for (key, literal) in settings {
        let path = [prefix, &path(key)].concat();
        let (name, sections) = path.split_last().context("the key is empty")?;
        let mut table: &mut dyn TableLike = document.as_table_mut();
        for section in sections {
            let mut empty = toml_edit::Table::new();
            empty.set_implicit(true);
            let item = table.entry(section).or_insert(Item::Table(empty));
            table =
                item.as_table_like_mut().with_context(|| format!("{section} is not a section"))?;
        }
        table.insert(name, Item::Value(literal.parse()?));
    }
    Ok(())
}
