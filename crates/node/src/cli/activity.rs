//! `synapsedb activity`: lists, cancels and terminates the sessions of clients on all nodes.

use std::net::SocketAddr;
use std::process::ExitCode;

use anyhow::{Context as _, Result};
use serde_json::{Value, json};

use super::output::{Format, field, items, printable, table};
use super::{DataDir, api, eprint_line, print_line};

/// The table shows this many characters of a value.
const VALUE_CHARS_MAX: usize = 80;

/// The arguments of `activity`.
#[derive(clap::Args)]
pub(super) struct Arguments {
    #[command(flatten)]
    data: DataDir,
    /// Include idle sessions
    #[arg(long)]
    all: bool,
    /// Show only the sessions of this database
    #[arg(long)]
    database: Option<String>,
    /// Cancel the current statement of a session
    #[arg(long, value_name = "ID", conflicts_with_all = ["terminate", "all", "database", "output", "json"])]
    cancel: Option<u64>,
    /// Terminate a session
    #[arg(long, value_name = "ID", conflicts_with_all = ["all", "database", "output", "json"])]
    terminate: Option<u64>,
    #[command(flatten)]
    format: Format,
}

pub(super) fn run(arguments: &Arguments) -> Result<ExitCode> {
    let cluster = arguments.data.cluster()?;
    if let Some(id) = arguments.cancel.or(arguments.terminate) {
        let signal = if arguments.cancel.is_some() { "cancel" } else { "terminate" };
        api::post_to_any(&cluster, "/activity/signal", &json!({ "id": id, "signal": signal }))?;
        print_line(format_args!("Sent a {signal} request to session {id}."));
        return Ok(ExitCode::SUCCESS);
    }
    let (node, mut activity) = api::get_first(&cluster, "/activity")?;
    for missing in items(&activity, "unreachable") {
        eprint_line(format_args!(
            "node {missing} does not respond; its sessions are missing or incomplete"
        ));
    }
    let sessions = activity.get_mut("sessions").and_then(Value::as_array_mut);
    let sessions =
        sessions.with_context(|| format!("node {} returned an invalid response", node.id))?;
    sessions.retain(|session| {
        (arguments.all || session["state"] != "idle")
            && arguments.database.as_ref().is_none_or(|name| session["datname"] == *name)
    });
    if arguments.format.is_json() {
        print_line(serde_json::to_string_pretty(&activity)?);
    } else if sessions.is_empty() {
        print_line(if arguments.all {
            "No client is connected."
        } else {
            "No session is active. --all includes idle sessions."
        });
    } else {
        let header = [
            "ID",
            "CLIENT",
            "ROLE",
            "DATABASE",
            "ENDPOINT",
            "NODE",
            "STATE",
            "SINCE (UTC)",
            "STATEMENT",
        ];
        print_line(table(header, sessions.iter().map(row).collect()));
    }
    Ok(ExitCode::SUCCESS)
}

fn row(session: &Value) -> Vec<String> {
    let text =
        |name| printable(&field(session, name)).chars().take(VALUE_CHARS_MAX).collect::<String>();
    let client = match (text("client_addr").parse(), text("client_port").parse()) {
        (Ok(address), Ok(port)) => SocketAddr::new(address, port).to_string(),
        _ => "local".to_owned(),
    };
    let since = text("query_start").chars().take_while(|c| !matches!(c, '.' | '+')).collect();
    let mut row = vec![text("id"), client];
    row.extend(["usename", "datname", "endpoint", "node", "state"].map(text));
    row.extend([since, text("query")]);
    row
}
