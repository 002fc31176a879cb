//! Groups quarantined changes by cause, and suggests a remedy for each cause.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::output::{self, field};

/// The number of tables that are listed per cause.
const TABLES_SHOWN: usize = 3;

/// The grouping key of quarantined changes: their kind, the SQLSTATE, and the reason without its variable parts.
type Cause = (String, String, String);

/// The changes of one cause.
#[derive(Default)]
struct Group {
    changes: usize,
    nodes: BTreeSet<String>,
    tables: BTreeSet<String>,
}

/// A table of the causes, ordered by descending number of changes, followed by the next steps.
pub(super) fn render(entries: &[Value]) -> String {
    let mut groups: BTreeMap<Cause, Group> = BTreeMap::new();
    for entry in entries {
        let reason = field(entry, "reason");
        let cause = (field(entry, "kind"), field(entry, "sqlstate"), general(&reason));
        let group = groups.entry(cause).or_default();
        group.changes += 1;
        group.nodes.insert(field(entry, "node"));
        if entry.get("table_name").is_some_and(Value::is_string) {
            let name = format!("{}.{}", field(entry, "schema_name"), field(entry, "table_name"));
            group.tables.insert(name);
        }
    }
    let mut groups: Vec<_> = groups.into_iter().collect();
    groups.sort_by_key(|(_, group)| std::cmp::Reverse(group.changes));
    let line = |((kind, code, reason), group): &(Cause, Group)| {
        vec![
            group.changes.to_string(),
            group.nodes.iter().cloned().collect::<Vec<_>>().join(", "),
            kind.clone(),
            tables(&group.tables),
            reason.clone(),
            remedy(kind, code).to_owned(),
        ]
    };
    let header = ["CHANGES", "NODES", "KIND", "TABLES", "CAUSE", "WHAT TO DO"];
    output::table(header, groups.iter().map(line).collect())
}

fn tables(names: &BTreeSet<String>) -> String {
    let mut shown: Vec<_> = names.iter().take(TABLES_SHOWN).cloned().collect();
    if names.len() > TABLES_SHOWN {
        shown.push(format!("{} more", names.len() - TABLES_SHOWN));
    }
    if shown.is_empty() { "-".to_owned() } else { shown.join(", ") }
}

/// The first line of a reason without names and numbers, which differ from change to change.
fn general(reason: &str) -> String {
    let line = reason.lines().next().unwrap_or_default();
    // The SQLSTATE is kept: `ERROR 42704: …`.
    let code = line.strip_prefix("ERROR ").and_then(|rest| rest.find(": ")).map_or(0, |at| at + 6);
    let (code, line) = line.split_at(code);
    let mut general = code.to_owned();
    for (at, part) in line.split('"').enumerate() {
        // Text between quotation marks is a name.
        if at % 2 == 1 {
            general.push('…');
            continue;
        }
        for letter in part.chars() {
            match letter {
                '0'..='9' if general.ends_with('…') => {}
                '0'..='9' => general.push('…'),
                other => general.push(other),
            }
        }
    }
    general
}

/// The remedy for a cause, by SQLSTATE.
fn remedy(kind: &str, code: &str) -> &'static str {
    match code {
        _ if kind == "undecodable" => {
            "correct the rows on these nodes; then skip, and verify the table"
        }
        "SY002" => "nothing: the change is retried until the other node responds",
        "42501" => "grant the missing privileges on these nodes; then retry",
        // A role is such an object too.
        "42704" | "42P01" | "3F000" | "42703" | "42883" => {
            "create the missing object on these nodes, as defined on the origin; then retry"
        }
        "42P07" | "42710" | "42P06" | "42701" | "42723" => {
            "compare the existing object with the origin's; drop it here and retry, or skip"
        }
        "55000" if kind != "ddl" => {
            "resolve the quarantined statement of its transaction; then retry"
        }
        code if code.starts_with("23") => "change or delete the conflicting row; then retry",
        code if code.starts_with("53") => "free disk space or memory on the server; then retry",
        _ if kind == "ddl" => "make the definitions match on these nodes; then retry or skip",
        _ => "fix the cause on these nodes; then retry",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn changes_with_the_same_cause_are_summarized_in_one_line() {
        let entry = |node: u16, table: &str, role: &str| {
            json!({"node": node, "schema_name": "public", "table_name": table, "kind": "ddl", "sqlstate": "42704",
                "reason": format!("ERROR 42704: role \"{role}\" does not exist (17)")})
        };
        let entries = [entry(2, "a", "ann"), entry(3, "b", "bob"), entry(3, "b", "cid")];
        let table = render(&entries);
        assert_eq!(table.lines().count(), 2, "{table}");
        assert!(
            table.contains("3") && table.contains("2, 3") && table.contains("public.a, public.b"),
            "{table}"
        );
        assert!(
            table.contains("ERROR 42704: role … does not exist (…)")
                && table.contains("create the missing object"),
            "{table}"
        );
    }
}
