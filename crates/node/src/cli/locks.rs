//! `synapsedb locks`: shows the lock waits on all nodes.

use std::process::ExitCode;

use anyhow::{Context as _, Result};
use serde_json::Value;

use super::output::{DatabaseOptions, field, items, printable, table};
use super::{api, eprint_line, print_line};

/// The table shows this many characters of a statement.
const STATEMENT_CHARS_MAX: usize = 60;

pub(super) fn run(arguments: &DatabaseOptions) -> Result<ExitCode> {
    let cluster = arguments.data.cluster()?;
    let (node, graph) = api::get_first(&cluster, "/deadlock/graph")?;
    if arguments.format.is_json() {
        print_line(serde_json::to_string_pretty(&graph)?);
        return Ok(ExitCode::SUCCESS);
    }
    for missing in items(&graph, "unreachable") {
        eprint_line(format_args!("node {missing} does not respond; its waits are not shown"));
    }
    let rows =
        rows(&graph).with_context(|| format!("node {} returned an invalid response", node.id))?;
    if rows.is_empty() {
        print_line("Nothing is waiting.");
    } else {
        let header = ["WAITER", "WAITS FOR", "BLOCKED BY", "SINCE", "DEADLOCKED", "STATEMENT"];
        print_line(table(header, rows));
    }
    Ok(ExitCode::SUCCESS)
}

/// One row per wait, or `None` if the graph is malformed.
fn rows(graph: &Value) -> Option<Vec<Vec<String>>> {
    let vertex = |id: &Value| graph["vertices"].get(usize::try_from(id.as_u64()?).ok()?);
    let row = |wait: &Value| {
        let waiter = vertex(&wait["waiter"])?;
        let name = |id| Some(printable(&field(vertex(id)?, "name")));
        let mut blockers: Vec<_> =
            wait["blockers"].as_array()?.iter().map(name).collect::<Option<_>>()?;
        let needed = wait["needed"].as_u64()?;
        if needed < blockers.len() as u64 {
            blockers.insert(0, format!("any {needed} of:"));
        }
        Some(vec![
            printable(&field(waiter, "name")),
            field(wait, "description"),
            blockers.join("\n"),
            field(wait, "since"),
            if waiter["deadlocked"] == true { "yes" } else { "no" }.to_owned(),
            printable(&field(waiter, "statement")).chars().take(STATEMENT_CHARS_MAX).collect(),
        ])
    };
    graph["waits"].as_array()?.iter().map(row).collect()
}
