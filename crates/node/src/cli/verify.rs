//! `synapsedb verify`: compares the rows of all nodes, and repairs differences from a chosen node.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result};
use serde_json::{Value, json};
use synapsedb_ops::layout::{Cluster, Node};

use super::output::{self, Format, Output, field, items};
use super::progress::Progress;
use super::{DIFFERENT, DatabaseSelection, FAILURE, api};

/// How often the progress is polled.
const POLL: Duration = Duration::from_millis(200);
/// How many differing rows of a table are shown.
const SHOWN_MAX: usize = 20;

/// The arguments of `verify`.
#[derive(clap::Args)]
pub(super) struct Arguments {
    #[command(flatten)]
    data: DatabaseSelection,
    /// Table to compare, optionally schema-qualified [default: all tables]
    table: Option<String>,
    /// Overwrite differing rows with those of the node that --from specifies
    #[arg(long, requires = "from")]
    repair: bool,
    /// Node whose rows are correct
    #[arg(long, value_name = "NODE", requires = "repair")]
    from: Option<u16>,
    /// Do not prompt for confirmation before repairing
    #[arg(long, requires = "repair")]
    yes: bool,
    /// Node that coordinates the comparison [default: the first that responds]
    #[arg(long)]
    node: Option<u16>,
    #[command(flatten)]
    format: Format,
}

pub(super) fn run(arguments: &Arguments) -> Result<ExitCode> {
    let cluster = arguments.data.cluster()?;
    let node = match arguments.node {
        Some(number) => cluster.node(number)?,
        None => api::get_first(&cluster, "/health")?.0,
    };
    if let Some(from) = arguments.from {
        cluster.node(from)?;
    }
    if !arguments.repair || arguments.yes {
        return compare(&cluster, node, arguments, arguments.from);
    }
    let from = arguments.from.context("--repair requires --from")?;
    let found = compare(&cluster, node, arguments, None)?;
    if found != ExitCode::from(DIFFERENT) {
        return Ok(found);
    }
    output::confirm(&format!(
        "Overwrite the differing rows on all other nodes with those of node {from}?"
    ))?;
    compare(&cluster, node, arguments, Some(from))
}

fn compare(
    cluster: &Cluster,
    node: &Node,
    arguments: &Arguments,
    from: Option<u16>,
) -> Result<ExitCode> {
    let asked = json!({ "table": arguments.table, "repair_from": from });
    let job = api::post(node, "/replication/verify", &asked)?;
    let path = format!("/replication/verify/{}", field(&job, "id"));
    let job = super::runtime()?.block_on(follow(node, &path, cluster.nodes.len()))?;
    match arguments.format.get() {
        Output::Json => super::print_line(serde_json::to_string_pretty(&job)?),
        Output::Table => super::print_line(render(&job)),
    }
    Ok(match field(&job, "verdict").as_str() {
        "equal" | "repaired" => ExitCode::SUCCESS,
        "different" => ExitCode::from(DIFFERENT),
        _ => ExitCode::from(FAILURE),
    })
}

/// Shows the progress until the comparison ends; Ctrl-C cancels it.
async fn follow(node: &Node, path: &str, nodes: usize) -> Result<Value> {
    let mut progress = Progress::start(&format!("Comparing {nodes} nodes"));
    let mut interrupt = std::pin::pin!(tokio::signal::ctrl_c());
    loop {
        let job = api::get(node, path, &[])?;
        if !matches!(field(&job, "state").as_str(), "waiting" | "running") {
            progress.clear();
            return Ok(job);
        }
        if let Some(at) =
            job.get("progress").filter(|at| at.get("table").is_some_and(Value::is_string))
        {
            progress.set_message(&format!(
                "{} ({} of {} tables): {} rows compared, {} differ",
                field(at, "table"),
                field(at, "tables_done"),
                field(at, "tables"),
                field(at, "rows"),
                field(at, "different")
            ));
        }
        tokio::select! {
            () = tokio::time::sleep(POLL) => {}
            _ = &mut interrupt => {
                api::delete(node, path)?;
                interrupt.set(tokio::signal::ctrl_c());
            }
        }
    }
}

fn render(job: &Value) -> String {
    let mut lines = Vec::new();
    let tables = items(job, "tables");
    if !tables.is_empty() {
        let header = ["TABLE", "ROWS", "DIFFERENT", "LEFT", "IN FLIGHT", "NOTE"];
        lines.push(output::table(header, tables.iter().map(row).collect()));
    }
    for table in tables {
        lines.extend(differences(table));
    }
    for node in items(job, "unreachable") {
        let (node, reason) = (field(node, "node"), field(node, "reason"));
        lines.push(format!("node {node} was not compared: {reason}"));
    }
    let nodes: Vec<_> = items(job, "nodes").iter().map(ToString::to_string).collect();
    let nodes = nodes.join(", ");
    lines.push(match (field(job, "state").as_str(), field(job, "verdict").as_str()) {
        ("done", "equal") => format!("EQUAL  nodes {nodes} hold the same rows"),
        ("done", "repaired") => format!("REPAIRED  nodes {nodes} hold the same rows now"),
        ("done", "different") => format!("DIFFERENT  nodes {nodes} do not hold the same rows"),
        ("done", _) => {
            format!("INCOMPLETE  nothing differs on nodes {nodes}, but not everything was compared")
        }
        ("cancelled", _) => "CANCELLED".to_owned(),
        _ => format!("FAILED  {}", field(job, "error")),
    });
    lines.join("\n")
}

fn row(table: &Value) -> Vec<String> {
    let keyless = table.get("keyless") == Some(&Value::Bool(true));
    let told = ["schema_difference", "error", "undecided_reason"].map(|key| field(table, key));
    let note = told.into_iter().find(|note| note != "-");
    let note = note.unwrap_or_else(|| if keyless { "no primary key" } else { "" }.to_owned());
    vec![
        format!("{}.{}", field(table, "schema"), field(table, "name")),
        field(table, "rows"),
        field(table, "different"),
        field(table, "left"),
        field(table, "in_flight"),
        note,
    ]
}

fn differences(table: &Value) -> Vec<String> {
    let name = format!("{}.{}", field(table, "schema"), field(table, "name"));
    let named = items(table, "differences");
    let line = |difference: &Value| {
        let key: Vec<_> =
            items(difference, "key").iter().map(|part| part.as_str().unwrap_or_default()).collect();
        let faults = difference.get("faults").and_then(Value::as_object);
        let faults: Vec<_> = faults
            .into_iter()
            .flatten()
            .map(|(node, fault)| format!("{} on node {node}", fault.as_str().unwrap_or_default()))
            .collect();
        let row =
            if key.is_empty() { name.clone() } else { format!("{name} ({})", key.join(", ")) };
        let failed = match field(difference, "not_repaired").as_str() {
            "-" => String::new(),
            reason => format!("; not repaired: {reason}"),
        };
        format!("{row}: {}{failed}", faults.join(", "))
    };
    let mut lines: Vec<_> = named.iter().take(SHOWN_MAX).map(line).collect();
    let all = table.get("different").and_then(Value::as_u64).unwrap_or(0);
    let more = all.saturating_sub(lines.len() as u64);
    if more > 0 {
        lines.push(format!("{name}: and {more} more rows (-o json)"));
    }
    lines
}
