//! `synapsedb history`: the events that each node observed, and the decisions about the primary.

use std::process::ExitCode;
use std::time::SystemTime;

use anyhow::{Context as _, Result, bail};
use serde_json::{Value, json};
use synapsedb_cluster::http::api::rfc3339;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use super::output::{Format, field, table};
use super::{DataDir, api, conflicts, eprint_line, print_line};

/// The arguments of `history`.
#[derive(clap::Args)]
pub(super) struct Arguments {
    #[command(flatten)]
    data: DataDir,
    /// Show only events since a timestamp (2025-05-17T08:00:00Z) or within an interval (30m, 1h, 2d)
    #[arg(long, value_name = "TIME")]
    since: Option<String>,
    #[command(flatten)]
    format: Format,
}

/// Parses a point in time into the timestamp format of the entries.
fn parse_since(text: &str) -> Result<String> {
    let instant = conflicts::instant(text.trim(), SystemTime::now())?;
    let at = OffsetDateTime::parse(&instant, &Rfc3339).with_context(|| {
        format!(
            "invalid value \"{text}\" for --since: expected an interval such as 1h or a timestamp such as \
             2025-05-17T08:00:00Z"
        )
    })?;
    Ok(rfc3339(at.into()))
}

pub(super) fn run(arguments: &Arguments) -> Result<ExitCode> {
    let cluster = arguments.data.cluster()?;
    let since = arguments.since.as_deref().map(parse_since).transpose()?;
    let (mut entries, mut answered) = (Vec::new(), false);
    for (node, answer) in api::get_all(&cluster, None, "/history", &[])? {
        match answer {
            Ok(Value::Object(mut body)) => {
                answered = true;
                if let Some(Value::Array(own)) = body.remove("entries") {
                    entries.extend(own);
                }
            }
            Ok(_) => bail!("node {} returned an invalid response", node.id),
            Err(error) => {
                eprint_line(format_args!("{error:#}; the events of this node are not shown"))
            }
        }
    }
    if !answered {
        bail!(api::NO_AGENT_RESPONDS);
    }
    // All timestamps are in UTC and have the same length.
    entries.retain(|entry| since.as_ref().is_none_or(|since| field(entry, "at") >= *since));
    entries.sort_by_key(|entry| field(entry, "at"));
    if arguments.format.is_json() {
        print_line(serde_json::to_string_pretty(&json!({ "entries": entries }))?);
        return Ok(ExitCode::SUCCESS);
    }
    let header = ["TIME", "NODE", "WHAT"];
    let row = |entry: &Value| ["at", "node", "what"].map(|name| field(entry, name)).to_vec();
    print_line(table(header, entries.iter().map(row).collect()));
    Ok(ExitCode::SUCCESS)
}
