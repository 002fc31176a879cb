//! `synapsedb conflicts`: the resolved conflicts of all nodes, and the rows that unique conflicts have deleted.

use std::collections::BTreeSet;
use std::io::Write as _;
use std::process::ExitCode;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result};
use serde_json::{Value, json};
use synapsedb_cluster::http::api::rfc3339;
use synapsedb_ops::layout::{Cluster, Node};

use super::entry_id::EntryId;
use super::output::{self, Format, field};
use super::{DatabaseSelection, api, repl};

/// The verbs of `conflicts`.
#[derive(clap::Subcommand)]
pub(super) enum Command {
    /// List conflicts, newest first
    Ls(ListArguments),
    /// Show a conflict and both rows
    Show(ShowArguments),
    /// Print the rows that unique conflicts have deleted as SQL
    Export {
        #[command(flatten)]
        data: DatabaseSelection,
        /// Conflict identifier, such as 2/17 [default: all kept rows]
        id: Option<EntryId>,
    },
    /// Stop keeping rows that unique conflicts have deleted
    Dismiss {
        #[command(flatten)]
        data: DatabaseSelection,
        /// Conflict identifier, such as 2/17
        #[arg(required_unless_present = "all")]
        id: Option<EntryId>,
        /// Dismiss all kept rows on all nodes
        #[arg(long, conflicts_with = "id")]
        all: bool,
    },
}

/// The arguments of `conflicts ls`.
#[derive(clap::Args)]
pub(super) struct ListArguments {
    #[command(flatten)]
    data: DatabaseSelection,
    /// Show only conflicts that this node resolved
    #[arg(long)]
    node: Option<u16>,
    /// Show only this table, optionally schema-qualified
    #[arg(long)]
    table: Option<String>,
    /// Show only this type, such as update_update
    #[arg(long = "type", value_name = "TYPE")]
    kind: Option<String>,
    /// Show only conflicts since a timestamp or within an interval (30s, 10m, 2h, 7d)
    #[arg(long)]
    since: Option<String>,
    /// Show only conflicts that keep a deleted row until it is dismissed
    #[arg(long)]
    kept: bool,
    /// Maximum number of conflicts
    #[arg(long, default_value_t = 50)]
    limit: u32,
    #[command(flatten)]
    format: Format,
}

/// The arguments of `conflicts show`.
#[derive(clap::Args)]
pub(super) struct ShowArguments {
    #[command(flatten)]
    data: DatabaseSelection,
    /// Conflict identifier: node and number, such as 2/17
    id: EntryId,
    /// Node ID, if the identifier does not include it
    #[arg(long)]
    node: Option<u16>,
}

pub(super) fn run(command: &Command) -> Result<ExitCode> {
    match command {
        Command::Ls(arguments) => list(arguments),
        Command::Export { data, id } => export(&data.cluster()?, *id),
        Command::Dismiss { data, id, all: _ } => dismiss(&data.cluster()?, *id),
        Command::Show(arguments) => {
            let cluster = arguments.data.cluster()?;
            let (node, number) = arguments.id.of(&cluster, arguments.node)?;
            let mut conflict = api::get(node, &format!("/replication/conflicts/{number}"), &[])?;
            conflict["node"] = json!(node.id.get());
            super::print_line(serde_json::to_string_pretty(&conflict)?);
            Ok(ExitCode::SUCCESS)
        }
    }
}

fn list(arguments: &ListArguments) -> Result<ExitCode> {
    let cluster = arguments.data.cluster()?;
    let mut query = vec![("limit", arguments.limit.to_string())];
    let filters = [("table", arguments.table.clone()), ("type", arguments.kind.clone())];
    query.extend(filters.into_iter().filter_map(|(name, value)| Some((name, value?))));
    query.extend(arguments.kept.then(|| ("kept", "true".to_owned())));
    if let Some(since) = &arguments.since {
        query.push(("since", instant(since, SystemTime::now())?));
    }
    let answers = api::get_all(&cluster, arguments.node, "/replication/conflicts", &query)?;
    let (mut conflicts, unreachable) = repl::gather(answers, "conflicts")?;
    conflicts.sort_by_key(|conflict| std::cmp::Reverse(field(conflict, "at")));
    conflicts.truncate(arguments.limit as usize);
    if arguments.format.is_json() {
        let shown = json!({ "conflicts": conflicts, "unreachable": unreachable });
        super::print_line(serde_json::to_string_pretty(&shown)?);
    } else if conflicts.is_empty() {
        super::print_line("There are no conflicts.");
    } else {
        super::print_line(render(&conflicts));
    }
    Ok(repl::report_unreachable(&unreachable))
}

/// Prints each row once, although several nodes keep it.
fn export(cluster: &Cluster, id: Option<EntryId>) -> Result<ExitCode> {
    let (mut out, mut printed) = (std::io::stdout().lock(), BTreeSet::new());
    on_nodes(cluster, id, |node, id| {
        let mut after = Value::Null;
        loop {
            let request = json!({ "id": id, "after": after });
            let page =
                api::post_within(node, "/replication/conflicts/export", &request, api::LONG)?;
            let Some(rows) = page["rows"].as_array().filter(|rows| !rows.is_empty()) else {
                return Ok(());
            };
            for row in rows {
                after = row["id"].clone();
                let statement = row["statement"].as_str().unwrap_or_default();
                if printed.insert(statement.to_owned()) {
                    writeln!(out, "-- conflict {}/{after}\n{statement}", node.id)?;
                }
            }
        }
    })
}

fn dismiss(cluster: &Cluster, id: Option<EntryId>) -> Result<ExitCode> {
    on_nodes(cluster, id, |node, id| {
        let request = json!({ "id": id.map_or("all".to_owned(), |id| id.to_string()) });
        let body = api::post_within(node, "/replication/conflicts/dismiss", &request, api::LONG)?;
        super::print_line(format_args!(
            "Dismissed {} row(s) on node {}.",
            field(&body, "dismissed"),
            node.id
        ));
        Ok(())
    })
}

/// Runs `work` for one entry on its node, or for all entries on every node, and reports the nodes on which it fails.
fn on_nodes(
    cluster: &Cluster,
    id: Option<EntryId>,
    mut work: impl FnMut(&Node, Option<i64>) -> Result<()>,
) -> Result<ExitCode> {
    if let Some(id) = id {
        let (node, number) = id.of(cluster, None)?;
        return work(node, Some(number)).map(|()| ExitCode::SUCCESS);
    }
    let results = cluster.nodes.iter().map(|node| (node, work(node, None).map(|()| Value::Null)));
    let (_, unreachable) = repl::gather(results.collect(), "")?;
    Ok(repl::report_unreachable(&unreachable))
}

fn render(conflicts: &[Value]) -> String {
    let header = ["ID", "AT", "TABLE", "KEY", "TYPE", "RESOLUTION", "LOCAL", "REMOTE"];
    let line = |conflict: &Value| {
        vec![
            format!("{}/{}", field(conflict, "node"), field(conflict, "id")),
            field(conflict, "at"),
            format!("{}.{}", field(conflict, "schema_name"), field(conflict, "table_name")),
            field(conflict, "key"),
            field(conflict, "type"),
            field(conflict, "resolution"),
            field(conflict, "local_node"),
            field(conflict, "remote_node"),
        ]
    };
    output::table(header, conflicts.iter().map(line).collect())
}

/// The timestamp to send: `10m` is ten minutes before `now`, and everything else is left to the server.
pub(super) fn instant(text: &str, now: SystemTime) -> Result<String> {
    let unit = |unit: char| match unit {
        's' => Some(1),
        'm' => Some(60),
        'h' => Some(3600),
        'd' => Some(86_400),
        _ => None,
    };
    let ago = text.char_indices().last().and_then(|(at, last)| {
        let number: u64 = text[..at].parse().ok()?;
        number.checked_mul(unit(last)?)
    });
    let Some(seconds) = ago else { return Ok(text.to_owned()) };
    let since = now.checked_sub(Duration::from_secs(seconds));
    since.map(rfc3339).with_context(|| format!("--since {text} is out of range"))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_time_span_is_counted_back_from_now() {
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(90_000);
        assert_eq!(instant("30m", now).unwrap(), "1970-01-02T00:30:00.000Z");
        assert_eq!(instant("1d", now).unwrap(), "1970-01-01T01:00:00.000Z");
        for text in ["2026-01-02", "yesterday", "", "m", "-1h"] {
            assert_eq!(instant(text, now).unwrap(), text);
        }
    }
}
