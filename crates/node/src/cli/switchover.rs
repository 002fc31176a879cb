//! `synapsedb switchover`: another node becomes the primary.

use std::process::ExitCode;

use anyhow::Result;
use serde_json::json;

use super::ask::{self, Output};
use super::{Data, say};

/// The arguments of `switchover`.
#[derive(clap::Args)]
pub(super) struct Arguments {
    #[command(flatten)]
    data: Data,
    /// The node that becomes the primary [default: the one that is least behind]
    #[arg(long, value_name = "N")]
    to: Option<u16>,
    /// Also if transactions on the old primary do not end within 15 seconds: they are rolled back
    #[arg(long)]
    force: bool,
    /// How it is printed
    #[arg(short, long, value_enum, default_value_t = Output::Table)]
    output: Output,
}

pub(super) fn run(arguments: &Arguments) -> Result<ExitCode> {
    let cluster = arguments.data.cluster()?;
    let body = json!({ "candidate": arguments.to, "force": arguments.force });
    let done = ask::post_to_any(&cluster, "/switchover", &body)?;
    match arguments.output {
        Output::Json => say(serde_json::to_string_pretty(&done)?),
        Output::Table => say(format_args!(
            "Node {} is the primary now. Writes have waited for {} ms.",
            done["primary"], done["waited_ms"]
        )),
    }
    Ok(ExitCode::SUCCESS)
}
