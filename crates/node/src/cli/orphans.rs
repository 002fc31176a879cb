//! `synapsedb orphans`: the transactions that a former primary committed after its term had ended.

use std::io::Write as _;
use std::process::ExitCode;

use anyhow::Result;
use serde_json::{Value, json};
use synapsedb_ops::layout::{Cluster, Node};

use super::output::{self, Format, field};
use super::{DEGRADED, DatabaseSelection, api};

const PATH: &str = "/replication/orphans";

/// The commands of `orphans`.
#[derive(clap::Subcommand)]
pub(super) enum Command {
    /// List the replayed and discarded transactions; exit with 3 if an acknowledged one was discarded
    Ls {
        #[command(flatten)]
        data: DatabaseSelection,
        #[command(flatten)]
        format: Format,
    },
    /// Print discarded transactions as SQL
    Export {
        #[command(flatten)]
        data: DatabaseSelection,
        /// The transaction, as shown by `orphans ls` [default: all discarded transactions]
        id: Option<String>,
    },
    /// Remove discarded transactions from the list and delete their SQL
    Dismiss {
        #[command(flatten)]
        data: DatabaseSelection,
        /// The transaction, as shown by `orphans ls`
        #[arg(required_unless_present = "all")]
        id: Option<String>,
        /// Dismiss all discarded transactions
        #[arg(long, conflicts_with = "id")]
        all: bool,
    },
}

pub(super) fn run(command: &Command) -> Result<ExitCode> {
    match command {
        Command::Ls { data, format } => {
            let (_, orphans) = fetch(&data.cluster()?)?;
            return list(&orphans, format.is_json());
        }
        Command::Export { data, id } => export(&data.cluster()?, id.as_deref())?,
        Command::Dismiss { data, id, all: _ } => {
            let cluster = data.cluster()?;
            let (node, _) = first_page(&cluster)?;
            let request = json!({ "id": id.as_deref().unwrap_or("all") });
            let body = api::post_within(node, &format!("{PATH}/dismiss"), &request, api::LONG)?;
            super::print_line(format_args!(
                "Dismissed {} transaction(s).",
                field(&body, "dismissed")
            ));
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// The first page of the list. A former primary may not have it yet, so the current primary is preferred.
fn first_page(cluster: &Cluster) -> Result<(&Node, Value)> {
    let primary = cluster.nodes.iter().find(|node| api::get(node, "/primary", &[]).is_ok());
    match primary {
        Some(node) => Ok((node, api::get(node, PATH, &[])?)),
        None => api::get_first(cluster, PATH),
    }
}

/// All orphans, and the node that listed them.
fn fetch(cluster: &Cluster) -> Result<(&Node, Vec<Value>)> {
    let (node, mut page) = first_page(cluster)?;
    let mut orphans = Vec::new();
    loop {
        orphans.extend(page["orphans"].as_array().cloned().unwrap_or_default());
        match orphans.last().filter(|_| page["more"] == true) {
            Some(last) => page = api::get(node, PATH, &[("after", field(last, "id"))])?,
            None => return Ok((node, orphans)),
        }
    }
}

fn list(orphans: &[Value], as_json: bool) -> Result<ExitCode> {
    let is_lost =
        |orphan: &&Value| orphan["outcome"] == "discarded" && orphan["acknowledged"] == true;
    let lost = orphans.iter().filter(is_lost).count();
    if as_json {
        super::print_line(serde_json::to_string_pretty(&json!({ "orphans": orphans }))?);
    } else if orphans.is_empty() {
        super::print_line("There are no orphans.");
    } else {
        let columns = ["id", "commit_time", "acknowledged", "changes", "outcome", "reason"];
        let header = columns.map(|name| name.replace('_', " ").to_uppercase());
        let line = |orphan| columns.map(|name| field(orphan, name)).to_vec();
        super::print_line(output::table(header, orphans.iter().map(line).collect()));
        if lost > 0 {
            super::print_line(format_args!(
                "\n{lost} discarded transaction(s) may have been acknowledged. Review them with \
                 `synapsedb orphans export`, then delete them with `synapsedb orphans dismiss --all`."
            ));
        }
    }
    Ok(if lost == 0 { ExitCode::SUCCESS } else { ExitCode::from(DEGRADED) })
}

fn export(cluster: &Cluster, id: Option<&str>) -> Result<()> {
    let (node, orphans) = fetch(cluster)?;
    let discarded = orphans.iter().filter(|orphan| orphan["outcome"] == "discarded");
    let ids = match id {
        Some(id) => vec![id.trim().to_owned()],
        None => discarded.map(|orphan| field(orphan, "id")).collect(),
    };
    let mut out = std::io::stdout().lock();
    for id in ids {
        for part in 1.. {
            let request = json!({ "id": id, "part": part });
            let body = api::post_within(node, &format!("{PATH}/export"), &request, api::LONG)?;
            if part == 1 {
                writeln!(out, "-- orphan {id}\nbegin;")?;
            }
            let Some(statements) = body["statements"].as_str() else { break };
            out.write_all(statements.as_bytes())?;
        }
        writeln!(out, "commit;\n")?;
    }
    Ok(())
}
