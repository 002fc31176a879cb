//! `synapsedb schema diff`: compares the schemas of all nodes, and shows how they differ.

use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;

use anyhow::{Context as _, Result};
use serde::Deserialize;

use crate::cli::output::DatabaseOptions;
use crate::cli::{DIFFERENT, FAILURE, api, print_line};

/// The response of `GET /schema/diff`.
#[derive(Deserialize)]
struct Diff {
    verdict: String,
    nodes: Vec<u16>,
    skipped: BTreeMap<u16, String>,
    count: usize,
    differences: Vec<Difference>,
}

#[derive(Deserialize)]
struct Difference {
    object: String,
    majority: Vec<u16>,
    deviating: Vec<u16>,
    missing: Vec<u16>,
    properties: Option<BTreeMap<String, BTreeMap<u16, Option<String>>>>,
}

pub(super) fn run(arguments: &DatabaseOptions) -> Result<ExitCode> {
    let cluster = arguments.data.cluster()?;
    let (node, _) = api::get_first(&cluster, "/health")?;
    let body = api::get_within(node, "/schema/diff", api::LONG)?;
    let diff = Diff::deserialize(&body)
        .with_context(|| format!("node {} returned an invalid response", node.id))?;
    if arguments.format.is_json() {
        print_line(serde_json::to_string_pretty(&body)?);
    } else {
        print_line(render(&diff).join("\n"));
    }
    Ok(match diff.verdict.as_str() {
        "equal" => ExitCode::SUCCESS,
        "different" => ExitCode::from(DIFFERENT),
        _ => ExitCode::from(FAILURE),
    })
}

fn render(diff: &Diff) -> Vec<String> {
    let mut lines: Vec<_> = diff.differences.iter().flat_map(render_difference).collect();
    for (node, reason) in &diff.skipped {
        lines.push(format!("Node {node} was not compared: {reason}."));
    }
    let compared = nodes(&diff.nodes);
    lines.push(match (diff.verdict.as_str(), diff.count) {
        ("equal", _) => format!("The schema is the same on {compared}."),
        (_, 0) if diff.skipped.is_empty() => {
            "The comparison is incomplete because DDL is in progress. Try again when it has finished.".to_owned()
        }
        (_, 0) if diff.nodes.len() > 1 => {
            format!("No difference was confirmed between {compared}, but the comparison is incomplete.")
        }
        (_, 0) => "No difference was confirmed, but the comparison is incomplete.".to_owned(),
        (_, 1) => format!("1 object differs between {compared}."),
        (_, count) => format!("{count} objects differ between {compared}."),
    });
    if diff.count > 0 {
        lines.extend(advice(diff));
    }
    lines
}

fn render_difference(difference: &Difference) -> Vec<String> {
    let Difference { object, majority, deviating, missing, properties } = difference;
    let mut lines = vec![match majority.is_empty() {
        true => format!("{object}: no majority of the nodes agrees"),
        false => format!("{object}: differs from the majority on {}", nodes(deviating)),
    }];
    if !missing.is_empty() {
        lines.push(format!("  does not exist on {}", nodes(missing)));
    }
    for (property, values) in properties.iter().flatten() {
        let mut by_value = BTreeMap::<&str, Vec<u16>>::new();
        for (node, value) in values {
            by_value.entry(value.as_deref().unwrap_or("(none)")).or_default().push(*node);
        }
        let mut groups: Vec<_> = by_value.into_iter().collect();
        groups.sort_by_key(|(_, group)| group.first().copied());
        lines.push(format!("  {property}"));
        for (value, group) in groups {
            lines.push(format!(
                "    {}: {}",
                nodes(&group),
                value.trim().replace('\n', "\n      ")
            ));
        }
    }
    lines.push(String::new());
    lines
}

fn advice(diff: &Diff) -> Vec<String> {
    let deviating: BTreeSet<_> = diff.differences.iter().flat_map(|of| &of.deviating).collect();
    let node = match deviating.first() {
        Some(node) if deviating.len() == 1 => node.to_string(),
        _ => "N".to_owned(),
    };
    let mut lines = vec![String::new()];
    if diff.differences.iter().any(|difference| difference.majority.is_empty()) {
        lines.push("Decide which definition to keep, and repair the other nodes.".to_owned());
    }
    lines.push(format!(
        "To repair node {node}:\n\
         1. If `synapsedb repl quarantine` lists the missing statement, remove its obstacle and retry it.\n\
         2. Otherwise, connect to the PostgreSQL server of node {node} as a superuser, run\n   \
         SET session_replication_role = replica, and correct the objects. That session's DDL is not replicated.\n\
         3. Run `synapsedb verify` to compare the rows of the affected tables.\n\
         Alternatively, `synapsedb node reseed {node}` replaces the node's data with a copy of another node."
    ));
    lines
}

fn nodes(numbers: &[u16]) -> String {
    let list: Vec<_> = numbers.iter().map(u16::to_string).collect();
    format!("{} {}", if list.len() == 1 { "node" } else { "nodes" }, list.join(", "))
}
