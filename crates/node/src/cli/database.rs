//! `synapsedb database`: lists the databases of all nodes, and has an unreplicated database adopted.

use std::collections::BTreeMap;
use std::process::ExitCode;

use anyhow::Result;
use serde_json::{Value, json};

use super::output::{Options, confirm, field, items, table};
use super::progress::Progress;
use super::{DEGRADED, DataDir, api, eprint_line, print_line};

#[derive(clap::Subcommand)]
pub(super) enum Command {
    /// List the databases and their state on each node
    Ls(Options),
    /// Replicate a database that exists only locally
    Adopt {
        /// Database
        name: String,
        /// The node whose contents all nodes receive
        #[arg(long, value_name = "NODE")]
        from: u16,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        data: DataDir,
    },
}

pub(super) fn run(command: &Command) -> Result<ExitCode> {
    match command {
        Command::Ls(options) => list(options),
        Command::Adopt { name, from, yes, data } => adopt(name, *from, *yes, data),
    }
}

fn adopt(name: &str, from: u16, yes: bool, data: &DataDir) -> Result<ExitCode> {
    let cluster = data.cluster()?;
    let node = cluster.node(from)?;
    if !yes {
        confirm(&format!(
            "Writes to \"{name}\" wait during the copy, and other nodes rename their databases of that name. Continue?"
        ))?;
    }
    let progress = Progress::start(&format!("Copying database \"{name}\" from node {from}"));
    let adopted = api::post_within(node, "/databases/adopt", &json!({ "name": name }), api::LONG);
    progress.clear();
    adopted?;
    print_line(format_args!("Database \"{name}\" is replicated."));
    Ok(ExitCode::SUCCESS)
}

fn list(options: &Options) -> Result<ExitCode> {
    let cluster = options.data.cluster()?;
    let (mut databases, mut problems) = (BTreeMap::<String, Value>::new(), Vec::new());
    for (node, body) in api::get_all(&cluster, None, "/databases", &[])? {
        let body = body.map_err(|error| problems.push(format!("{error:#}"))).unwrap_or_default();
        for database in items(&body, "databases") {
            let name = field(database, "name");
            problems.extend(
                database["error"]
                    .as_str()
                    .map(|error| format!("node {}: {name}: {error}", node.id)),
            );
            databases.entry(name).or_default()[node.id.to_string()] = database["state"].clone();
        }
    }
    if options.format.is_json() {
        print_line(serde_json::to_string_pretty(&json!({ "databases": databases }))?);
    } else {
        let nodes = || cluster.nodes.iter().map(|node| node.id.to_string());
        let header =
            ["DATABASE".to_owned()].into_iter().chain(nodes().map(|node| format!("NODE {node}")));
        let rows = databases.iter().map(|(name, states)| {
            [name.replace(char::is_control, " ")]
                .into_iter()
                .chain(nodes().map(|node| field(states, &node)))
                .collect()
        });
        print_line(table(header, rows.collect()));
    }
    problems.iter().for_each(eprint_line);
    Ok(if problems.is_empty() { ExitCode::SUCCESS } else { ExitCode::from(DEGRADED) })
}
