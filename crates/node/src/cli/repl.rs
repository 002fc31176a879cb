//! `synapsedb repl`: shows the replication lag between all nodes, and manages quarantined changes.

use std::process::ExitCode;

use anyhow::Result;
use serde_json::{Value, json};
use synapsedb_ops::layout::{Cluster, Node};

use super::entry_id::EntryId;
use super::output::{self, DatabaseOptions, Output, field};
use super::progress::Progress;
use super::{DEGRADED, DatabaseSelection, api, quarantine_summary};

/// How many changes are requested per batch of retries.
const RETRY_BATCH_SIZE: u32 = 1000;
/// The number of retries between two progress reports.
const PROGRESS_INTERVAL: usize = 100;

/// The arguments of `repl`.
#[derive(clap::Args)]
pub(super) struct Arguments {
    #[command(flatten)]
    display: DatabaseOptions,
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(clap::Subcommand)]
enum Command {
    /// List quarantined changes, which could not be applied
    Quarantine {
        #[command(flatten)]
        display: DatabaseOptions,
        /// Show only this node
        #[arg(long)]
        node: Option<u16>,
        /// Maximum number of changes per node
        #[arg(long, default_value_t = 100)]
        limit: u32,
    },
    /// Retry one quarantined change, or all of them in order
    Retry {
        #[command(flatten)]
        data: DatabaseSelection,
        /// Change identifier: node and number, such as 2/17
        #[arg(required_unless_present = "all")]
        id: Option<EntryId>,
        /// Retry all changes, oldest first, for as long as any succeeds
        #[arg(long, conflicts_with = "id")]
        all: bool,
        /// Node ID, if the identifier does not include it; with --all, retry only this node's changes
        #[arg(long)]
        node: Option<u16>,
    },
    /// Discard one quarantined change, or accept the loss of all that a node lacks
    Skip {
        #[command(flatten)]
        data: DatabaseSelection,
        /// Change identifier: node and number, such as 2/17
        #[arg(required_unless_present = "all")]
        id: Option<EntryId>,
        /// Discard all changes and gaps of the node, so that it counts as complete
        #[arg(long, conflicts_with = "id", requires = "node")]
        all: bool,
        /// Node ID, if the identifier does not include it
        #[arg(long)]
        node: Option<u16>,
        /// Do not prompt for confirmation
        #[arg(long)]
        yes: bool,
    },
}

pub(super) fn run(arguments: &Arguments) -> Result<ExitCode> {
    let before = &arguments.display.data;
    match &arguments.command {
        None => matrix(&arguments.display),
        Some(Command::Quarantine { display, node, limit }) => {
            let cluster = display.data.or(before).cluster()?;
            quarantine(&cluster, display.format.get(), *node, *limit)
        }
        Some(Command::Retry { data, id, all: _, node }) => {
            let cluster = data.or(before).cluster()?;
            let Some(id) = id else { return retry_all(&cluster, *node) };
            let (node, number) = id.of(&cluster, *node)?;
            let path = format!("/replication/quarantine/{number}/retry");
            Progress::during(&format!("retrying change {}/{number}", node.id), |_| {
                api::post_until_done(node, &path, &json!({}))
            })?;
            super::print_line(format_args!("Change {}/{number} is applied.", node.id));
            Ok(ExitCode::SUCCESS)
        }
        Some(Command::Skip { data, id, all: _, node, yes }) => {
            let cluster = data.or(before).cluster()?;
            match id {
                Some(id) => skip(&cluster, *id, *node, *yes)?,
                None => skip_all(cluster.node(node.unwrap_or_default())?, *yes)?,
            }
            Ok(ExitCode::SUCCESS)
        }
    }
}

/// Retries all quarantined changes, on each node in quarantine order, so that a table precedes its rows. An applied
/// change may unblock others, so this repeats until a round makes no progress.
fn retry_all(cluster: &Cluster, node: Option<u16>) -> Result<ExitCode> {
    let nodes = match node {
        Some(node) => vec![cluster.node(node)?],
        None => cluster.nodes.iter().collect(),
    };
    let (mut applied, mut left) = (0, 0);
    for node in nodes {
        let mut progress =
            Progress::start(&format!("node {}: retrying quarantined changes", node.id));
        loop {
            let query = [("limit", RETRY_BATCH_SIZE.to_string())];
            let body = api::get(node, "/replication/quarantine", &query)?;
            let waiting =
                body.get("quarantined").and_then(Value::as_array).cloned().unwrap_or_default();
            let mut any = false;
            for (done, entry) in waiting.iter().enumerate() {
                let path = format!("/replication/quarantine/{}/retry", field(entry, "id"));
                if api::post_until_done(node, &path, &json!({})).is_ok() {
                    (any, applied) = (true, applied + 1);
                }
                if done % PROGRESS_INTERVAL == PROGRESS_INTERVAL - 1 {
                    progress.set_message(&format!(
                        "node {}: {} of {}",
                        node.id,
                        done + 1,
                        waiting.len()
                    ));
                }
            }
            if !any {
                left += waiting.len();
                break;
            }
        }
        progress.clear();
    }
    super::print_line(format_args!("{applied} changes applied, {left} still quarantined."));
    if left > 0 {
        super::eprint_line("`synapsedb repl quarantine` shows why");
    }
    Ok(if left == 0 { ExitCode::SUCCESS } else { ExitCode::from(DEGRADED) })
}

fn skip_all(node: &Node, yes: bool) -> Result<()> {
    if !yes {
        output::confirm(&format!(
            "Discard all changes that node {} lacks? If it is or becomes the primary, they are lost on all nodes.",
            node.id
        ))?;
    }
    let body = api::post_within(node, "/replication/quarantine/skip", &json!({}), api::LONG)?;
    super::print_line(format_args!(
        "Discarded {} change(s); `synapsedb conflicts ls` lists them.",
        field(&body, "skipped")
    ));
    Ok(())
}

fn skip(cluster: &Cluster, id: EntryId, node: Option<u16>, yes: bool) -> Result<()> {
    let (node, number) = id.of(cluster, node)?;
    if !yes {
        output::confirm(&format!(
            "Discard quarantined change {number} of node {}, leaving its row different on that node?",
            node.id
        ))?;
    }
    let path = format!("/replication/quarantine/{number}/skip");
    let given_up = api::post(node, &path, &json!({}))?;
    let table = given_up["table_name"].as_str();
    let table = table.map(|name| format!(" on {}.{name}", field(&given_up, "schema_name")));
    super::print_line(format_args!(
        "Discarded: {}{} from node {}; the change is recorded in the agent log.",
        field(&given_up, "kind"),
        table.unwrap_or_default(),
        field(&given_up, "origin"),
    ));
    Ok(())
}

fn matrix(display: &DatabaseOptions) -> Result<ExitCode> {
    let cluster = display.data.cluster()?;
    let (_, body) = api::get_first(&cluster, "/replication/status")?;
    let rows = body.get("matrix").and_then(Value::as_array).cloned().unwrap_or_default();
    let problems: Vec<String> = rows.iter().flat_map(problems).collect();
    match display.format.get() {
        Output::Json => {
            let display = json!({ "node": body.get("node"), "matrix": rows, "problems": problems });
            super::print_line(serde_json::to_string_pretty(&display)?);
        }
        Output::Table => {
            super::print_line(format_args!(
                "Replication lag of each node (time, and bytes of WAL not yet applied), as seen by node {}:",
                field(&body, "node")
            ));
            super::print_line(render(&rows));
            problems.iter().for_each(|problem| super::print_line(format_args!("- {problem}")));
        }
    }
    Ok(if problems.is_empty() { ExitCode::SUCCESS } else { ExitCode::from(DEGRADED) })
}

fn render(rows: &[Value]) -> String {
    let nodes: Vec<String> = rows.iter().map(|row| field(row, "node")).collect();
    let header =
        ["NODE".to_owned()].into_iter().chain(nodes.iter().map(|node| format!("FROM {node}")));
    let lines = rows.iter().map(|row| {
        let own = field(row, "node");
        let cells = nodes.iter().map(|origin| cell(row, &own, origin));
        [own.clone()].into_iter().chain(cells).collect()
    });
    output::table(header, lines.collect())
}

fn cell(row: &Value, own: &str, origin: &str) -> String {
    if own == origin {
        return "-".to_owned();
    }
    let Some(lanes) = row.get("lanes").and_then(Value::as_array) else {
        return "unreachable".to_owned();
    };
    let Some(lane) = lanes.iter().find(|lane| field(lane, "origin") == origin) else {
        return "-".to_owned();
    };
    let number = |name: &str| lane.get(name).and_then(Value::as_u64);
    let lag = number("lag_ms").map_or("unknown".to_owned(), |lag| format!("{lag} ms"));
    let bytes = number("lag_bytes").map_or("? B".to_owned(), |bytes| format!("{bytes} B"));
    match field(lane, "state").as_str() {
        "flowing" => format!("{lag}, {bytes}"),
        state => format!("{lag}, {bytes}, {state}"),
    }
}

/// The problems in a node's row of the matrix, one sentence each.
fn problems(row: &Value) -> Vec<String> {
    let node = field(row, "node");
    let Some(lanes) = row.get("lanes").and_then(Value::as_array) else {
        return vec![format!("node {node} is unreachable: {}", field(row, "unreachable"))];
    };
    let problem = |lane: &Value| {
        let (origin, state) = (field(lane, "origin"), field(lane, "state"));
        if matches!(state.as_str(), "blocked" | "clock_skew") {
            let detail = field(lane, "detail");
            return Some(format!("node {node} does not apply node {origin} ({state}): {detail}"));
        }
        let unknown = lane.get("lag_bytes").is_none_or(Value::is_null);
        unknown.then(|| {
            let heard = match field(lane, "heartbeat_age_ms").as_str() {
                "-" => "no heartbeat has been received from it".to_owned(),
                age => format!("its last heartbeat was {age} ms ago"),
            };
            format!("node {node} does not know how far it is behind node {origin}: {heard}")
        })
    };
    lanes.iter().filter_map(problem).collect()
}

fn quarantine(
    cluster: &Cluster,
    output: Output,
    node: Option<u16>,
    limit: u32,
) -> Result<ExitCode> {
    let query = [("limit", limit.to_string())];
    let answers = api::get_all(cluster, node, "/replication/quarantine", &query)?;
    let more = answers.iter().any(|(_, body)| body.as_ref().is_ok_and(|body| body["more"] == true));
    let (entries, unreachable) = gather(answers, "quarantined")?;
    if output == Output::Json {
        let display = json!({ "quarantined": entries, "unreachable": unreachable });
        super::print_line(serde_json::to_string_pretty(&display)?);
    } else if entries.is_empty() {
        super::print_line("Nothing is in quarantine.");
    } else {
        let header = ["ID", "AT", "ORIGIN", "TABLE", "KIND", "ATTEMPTS", "REASON"];
        let line = |entry: &Value| {
            vec![
                format!("{}/{}", field(entry, "node"), field(entry, "id")),
                field(entry, "at"),
                field(entry, "origin"),
                format!("{}.{}", field(entry, "schema_name"), field(entry, "table_name")),
                field(entry, "kind"),
                field(entry, "attempts"),
                field(entry, "reason"),
            ]
        };
        super::print_line(output::table(header, entries.iter().map(line).collect()));
        super::print_line("");
        if more {
            super::print_line(
                "More changes are quarantined than are listed and counted here; raise --limit to see them.",
            );
        }
        super::print_line(quarantine_summary::render(&entries));
        if entries.iter().any(|entry| entry["kind"] != "undecodable") {
            super::print_line("Run `synapsedb repl retry --all` to retry all changes in order.");
        }
    }
    Ok(report_unreachable(&unreachable))
}

/// The entries of all nodes, each with its node, and the nodes that did not respond.
pub(super) fn gather(
    answers: Vec<(&synapsedb_ops::layout::Node, Result<Value>)>,
    key: &str,
) -> Result<(Vec<Value>, Vec<Value>)> {
    let (mut entries, mut unreachable) = (Vec::new(), Vec::new());
    let asked = answers.len();
    for (node, answer) in answers {
        match answer {
            Ok(body) => {
                for entry in body.get(key).and_then(Value::as_array).cloned().unwrap_or_default() {
                    let mut entry = entry;
                    entry["node"] = json!(node.id.get());
                    entries.push(entry);
                }
            }
            // If the only requested node or all nodes are unreachable, there is nothing to show.
            Err(error) if unreachable.len() + 1 == asked => return Err(error),
            Err(error) => {
                let reason = format!("{error:#}");
                unreachable.push(json!({ "node": node.id.get(), "reason": reason }));
            }
        }
    }
    Ok((entries, unreachable))
}

/// Reports the nodes that did not respond, and returns the corresponding exit code.
pub(super) fn report_unreachable(unreachable: &[Value]) -> ExitCode {
    for node in unreachable {
        super::eprint_line(format_args!(
            "node {} is not included: {}",
            field(node, "node"),
            field(node, "reason")
        ));
    }
    if unreachable.is_empty() { ExitCode::SUCCESS } else { ExitCode::from(DEGRADED) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_lag_is_not_shown_as_zero() {
        let lane = json!({"origin": 2, "state": "flowing", "lag_ms": 900_000, "lag_bytes": null,
            "heartbeat_age_ms": 900_100});
        let row = json!({"node": 1, "unreachable": null, "lanes": [lane]});
        assert_eq!(cell(&row, "1", "2"), "900000 ms, ? B");
        assert_eq!(
            problems(&row),
            [
                "node 1 does not know how far it is behind node 2: its last heartbeat was 900100 ms ago"
            ]
        );
        let gone = json!({"node": 3, "unreachable": "refused", "lanes": null});
        assert_eq!(cell(&gone, "3", "2"), "unreachable");
        assert_eq!(problems(&gone), ["node 3 is unreachable: refused"]);
    }
}
