//! Checks that the tables of `docs/configuration.md` list exactly the keys that the agent accepts, with their defaults.

use std::collections::BTreeMap;

use super::*;

const PAGE: &str =
    include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/configuration.md"));

/// The value of `node.data_dir`, and its placeholder in the documented default paths.
const DATA_DIR: (&str, &str) = ("/var/lib/synapsedb/node-1", "<data_dir>");

/// A table header, as written in the file, and a key of that table.
type Key = (String, String);

/// A cell in the column of defaults.
#[derive(Clone, Debug, PartialEq)]
enum DocumentedDefault {
    /// The key has no default, and the file is rejected without it.
    Required,
    /// The key is optional, and absent by default.
    Absent,
    Value(toml::Value),
}

impl std::fmt::Display for DocumentedDefault {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Required => f.write_str("required"),
            Self::Absent => f.write_str("none"),
            Self::Value(value) => write!(f, "`{value}`"),
        }
    }
}

impl DocumentedDefault {
    fn read(cell: &str) -> Option<Self> {
        match cell {
            "required" => Some(Self::Required),
            "none" => Some(Self::Absent),
            _ => {
                let value = cell.strip_prefix('`')?.strip_suffix('`')?;
                let mut line: toml::Table = format!("it = {value}").parse().ok()?;
                line.remove("it").map(Self::Value)
            }
        }
    }
}

/// A file with only the required keys.
fn smallest() -> String {
    format!("{GOOD}[[router.certificate_roles]]\ncertificate = \"robot\"\nrole = \"ada\"\n")
}

/// The keys that a table accepts, parsed from the error for an unknown key; `None` if the header names no table.
fn accepted(head: &str) -> Option<Vec<String>> {
    let refusal = toml::from_str::<AgentConfig>(&format!("{head}\n\"?\" = 0\n")).unwrap_err();
    let names = refusal.message().strip_prefix("unknown field `?`")?;
    Some(names.split('`').skip(1).step_by(2).map(str::to_owned).collect())
}

/// Adds the keys of a table and of all tables in it.
fn collect(
    path: &str,
    head: &str,
    given: Option<&toml::Value>,
    value: &toml::Value,
    keys: &mut BTreeMap<Key, DocumentedDefault>,
) {
    for name in accepted(head).unwrap_or_default() {
        let inner = if path.is_empty() { name.clone() } else { format!("{path}.{name}") };
        let (table, list) = (format!("[{inner}]"), format!("[[{inner}]]"));
        let (given, value) = (given.and_then(|given| given.get(&name)), value.get(&name));
        if accepted(&table).is_some() {
            collect(&inner, &table, given, value.unwrap(), keys);
        } else if accepted(&list).is_some() {
            let first = value.and_then(|value| value.get(0));
            let first = first.unwrap_or_else(|| panic!("the test needs an example of {list}"));
            collect(&inner, &list, given.and_then(|given| given.get(0)), first, keys);
        } else {
            let default = match (given, value) {
                (Some(_), _) => DocumentedDefault::Required,
                (None, None) => DocumentedDefault::Absent,
                (None, Some(toml::Value::String(text))) => {
                    DocumentedDefault::Value(text.replace(DATA_DIR.0, DATA_DIR.1).into())
                }
                (None, Some(value)) => DocumentedDefault::Value(value.clone()),
            };
            keys.insert((head.to_owned(), name), default);
        }
    }
}

/// Every configuration key with its value in the minimal file.
fn expected() -> BTreeMap<Key, DocumentedDefault> {
    let given: toml::Value = toml::from_str(&smallest()).unwrap();
    let mut config: AgentConfig =
        toml::from_str(&format!("{}[[router.pools]]\n", smallest())).unwrap();
    config.resolve();
    let value = toml::Value::try_from(&config).unwrap();
    let mut keys = BTreeMap::new();
    collect("", "", Some(&given), &value, &mut keys);
    keys
}

/// The errors in the tables of a page, each with its line and the expected content.
fn mistakes(page: &str) -> Vec<String> {
    let mut missing = expected();
    let mut seen = BTreeMap::new();
    let mut mistakes = Vec::new();
    let mut head = None;
    for (number, line) in (1..).zip(page.lines()) {
        if line.starts_with('#') {
            head = line.split('`').nth(1).filter(|name| name.starts_with('['));
        }
        let mut cells = line.split('|').skip(1).map(str::trim);
        let key = cells.next().and_then(|cell| cell.strip_prefix('`')?.strip_suffix('`'));
        let (Some(head), Some(name), Some(cell)) = (head, key, cells.nth(1)) else { continue };
        let key = (head.to_owned(), name.to_owned());
        let problem = match missing.remove(&key) {
            Some(default) if DocumentedDefault::read(cell).as_ref() == Some(&default) => None,
            Some(default) => Some(format!("has the default {default}, the row says {cell}")),
            None => Some(match seen.get(&key) {
                Some(first) => format!("is in line {first} already; remove this row"),
                None => "does not exist; remove the row".to_owned(),
            }),
        };
        seen.insert(key, number);
        mistakes.extend(problem.map(|text| format!("line {number}: {head} `{name}` {text}")));
    }
    let row = |((head, name), default)| {
        format!("missing: {head} needs a row for `{name}` with the default {default}")
    };
    mistakes.extend(missing.into_iter().map(row));
    mistakes
}

#[test]
fn the_reference_page_lists_every_key_with_its_default() {
    let mistakes = mistakes(PAGE);
    assert!(mistakes.is_empty(), "docs/configuration.md is wrong:\n{}", mistakes.join("\n"));
}

#[test]
fn omitting_any_required_key_is_an_error() {
    let file = smallest();
    assert!(AgentConfig::parse("agent.toml", &file, &[]).is_ok());
    let keys = file.lines().enumerate().filter(|(_, line)| line.contains('='));
    for (left_out, line) in keys {
        let lines = file.lines().enumerate().filter(|(index, _)| *index != left_out);
        let without: String = lines.map(|(_, line)| format!("{line}\n")).collect();
        assert!(AgentConfig::parse("agent.toml", &without, &[]).is_err(), "without {line}");
    }
}

#[test]
fn every_mistake_in_the_reference_page_is_reported_with_its_row() {
    let row = PAGE.lines().find(|line| line.starts_with("| `port` |")).unwrap();
    let line = 1 + PAGE.lines().position(|line| line == row).unwrap();
    let next = line + 1;
    for (instead, told) in [
        (
            String::new(),
            "missing: [postgres] needs a row for `port` with the default `5432`".into(),
        ),
        (
            row.replace("5432", "5433"),
            format!("line {line}: [postgres] `port` has the default `5432`, the row says `5433`"),
        ),
        (
            row.replace("`5432`", "none"),
            format!("line {line}: [postgres] `port` has the default `5432`, the row says none"),
        ),
        (
            format!("{row}\n| `prot` | number | `1` | |"),
            format!("line {next}: [postgres] `prot` does not exist; remove the row"),
        ),
        (
            format!("{row}\n{row}"),
            format!("line {next}: [postgres] `port` is in line {line} already; remove this row"),
        ),
    ] {
        assert_eq!(mistakes(&PAGE.replacen(row, &instead, 1)), [told]);
    }
}
