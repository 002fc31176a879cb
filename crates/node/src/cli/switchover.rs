//! `synapsedb switchover`: makes another node the primary.

use std::process::ExitCode;

use anyhow::Result;
use serde_json::json;

use super::output::{Format, Output};
use super::{DataDir, api, print_line};

/// The arguments of `switchover`.
#[derive(clap::Args)]
pub(super) struct Arguments {
    #[command(flatten)]
    data: DataDir,
    /// Node to make the primary [default: chosen by health, priority and lag]
    #[arg(long, value_name = "N")]
    to: Option<u16>,
    /// Roll back open transactions on the old primary instead of waiting for them
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    format: Format,
}

pub(super) fn run(arguments: &Arguments) -> Result<ExitCode> {
    let cluster = arguments.data.cluster()?;
    let body = json!({ "candidate": arguments.to, "force": arguments.force });
    let done = api::post_to_any(&cluster, "/switchover", &body)?;
    match arguments.format.get() {
        Output::Json => print_line(serde_json::to_string_pretty(&done)?),
        Output::Table if done["accepts_writes"] == false => print_line(format_args!(
            "Node {} is the primary now, but does not accept writes yet. Run `synapsedb status` for the reason.",
            done["primary"]
        )),
        Output::Table => print_line(format_args!(
            "Node {} is the primary now. Writes were paused for {} ms.",
            done["primary"], done["waited_ms"]
        )),
    }
    if let (Output::Table, Some(warning)) = (arguments.format.get(), done["warning"].as_str()) {
        print_line(format_args!("Warning: {warning}."));
    }
    Ok(ExitCode::SUCCESS)
}
