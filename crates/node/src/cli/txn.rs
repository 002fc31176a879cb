//! `synapsedb txn`: the unfinished global transactions, and the users' own prepared transactions.

use std::process::ExitCode;

use anyhow::{Result, bail};
use serde_json::{Value, json};

use super::output::{self, DatabaseOptions, field, items};
use super::{DEGRADED, api};

const PATH: &str = "/transactions";

/// The commands of `txn`.
#[derive(clap::Subcommand)]
pub(super) enum Command {
    /// List the prepared and unfinished transactions of all nodes; exit with 3 if a node does not respond
    Ls(DatabaseOptions),
    /// Show one transaction and its state on each node
    Show {
        #[command(flatten)]
        options: DatabaseOptions,
        /// The transaction, as shown by `txn ls`
        gid: String,
    },
    /// Abort a global transaction unless it is already decided, or finish a user's prepared transaction
    Resolve {
        #[command(flatten)]
        options: DatabaseOptions,
        /// The transaction, as shown by `txn ls`
        gid: String,
        /// Commit a user's prepared transaction
        #[arg(long, conflicts_with = "rollback")]
        commit: bool,
        /// Roll back a user's prepared transaction
        #[arg(long)]
        rollback: bool,
        /// The node of a user's prepared transaction, if several nodes have one of this name
        #[arg(long)]
        node: Option<u16>,
    },
}

pub(super) fn run(command: &Command) -> Result<ExitCode> {
    match command {
        Command::Ls(options) => {
            let (_, body) = api::get_first(&options.data.cluster()?, PATH)?;
            options.print(&body, format_list)?;
            let is_complete = items(&body, "missing").is_empty();
            return Ok(if is_complete { ExitCode::SUCCESS } else { ExitCode::from(DEGRADED) });
        }
        Command::Show { options, gid } => {
            let cluster = options.data.cluster()?;
            let (node, _) = api::get_first(&cluster, "/health")?;
            let body = api::get(node, PATH, &[("gid", gid.clone())])?;
            if items(&body, "global").is_empty() && items(&body, "user").is_empty() {
                bail!("transaction \"{gid}\" is not prepared on any node that responds");
            }
            options.print(&body, format_details)?;
        }
        Command::Resolve { options, gid, commit, rollback, node } => {
            let action = commit.then_some("commit").or(rollback.then_some("rollback"));
            let request = json!({ "gid": gid, "action": action, "node": node });
            let cluster = options.data.cluster()?;
            let body = api::post_to_any(&cluster, &format!("{PATH}/resolve"), &request)?;
            options.print(&body, format_outcome)?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn format_list(body: &Value) -> String {
    let mut parts = Vec::new();
    let global = items(body, "global").iter().map(|one| {
        let state = |on: &Value| format!("{}: {}", field(on, "node"), field(on, "state"));
        let nodes: Vec<String> = items(one, "nodes").iter().map(state).collect();
        vec![field(one, "gid"), age(one), field(one, "decision"), nodes.join(", ")]
    });
    parts.extend(format_table(
        "Global transactions:",
        &["GID", "AGE", "DECISION", "NODES"],
        global.collect(),
    ));
    let user = items(body, "user").iter().map(|one| {
        let [gid, node, owner, database] =
            ["gid", "node", "owner", "database"].map(|name| field(one, name));
        vec![gid, age(one), node, owner, database]
    });
    let header = ["GID", "AGE", "NODE", "OWNER", "DATABASE"];
    parts.extend(format_table("Users' prepared transactions:", &header, user.collect()));
    if items(body, "global").is_empty() && items(body, "user").is_empty() {
        parts.push("There are no prepared transactions.".to_owned());
    }
    for missing in items(body, "missing") {
        let (node, reason) = (field(missing, "node"), field(missing, "reason"));
        parts.push(format!("Node {node} is not included: {reason}"));
    }
    parts.join("\n")
}

fn format_details(body: &Value) -> String {
    let mut parts = vec![format_list(body)];
    for one in items(body, "global") {
        let (origin, database) = (field(one, "origin"), field(one, "database"));
        let title = format!("Origin: node {origin}, database {database}");
        let row = |on: &Value| {
            let is_substitute = items(one, "substitutes").contains(&on["node"]);
            let mut row = ["node", "state", "detail"].map(|name| field(on, name)).to_vec();
            row.push(if is_substitute { "yes" } else { "no" }.to_owned());
            row
        };
        let rows = items(one, "nodes").iter().map(row).collect();
        parts.extend(format_table(&title, &["NODE", "STATE", "DETAIL", "SUBSTITUTE"], rows));
    }
    parts.join("\n")
}

fn format_outcome(body: &Value) -> String {
    let outcome = match (body["decision"].as_str(), body["node"].as_u64()) {
        (Some("committed"), Some(node)) => format!("was committed on node {node}"),
        (_, Some(node)) => format!("was rolled back on node {node}"),
        (Some("committed"), None) => "has committed, and cannot be aborted".to_owned(),
        (Some("aborted"), None) => "is aborted, and is rolled back on every node".to_owned(),
        (_, None) => "is final, but its outcome is no longer recorded".to_owned(),
    };
    format!("Transaction \"{}\" {outcome}.", field(body, "gid"))
}

fn format_table(title: &str, header: &[&str], rows: Vec<Vec<String>>) -> Option<String> {
    (!rows.is_empty()).then(|| format!("{title}\n{}", output::table(header, rows)))
}

fn age(transaction: &Value) -> String {
    format!("{:.1} s", transaction["age_ms"].as_f64().unwrap_or_default() / 1_000.0)
}
