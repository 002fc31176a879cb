//! `synapsedb doctor`: prints the deviations from the recommendations for production.

use std::process::ExitCode;

use anyhow::Result;
use serde::Serialize;
use synapsedb_core::doctor::{Finding, Severity};
use synapsedb_ops::doctor::DoctorBody;

use super::output::{Options, Output};
use super::{DEGRADED, config, print_line, status};

#[derive(Serialize)]
struct Report<'a> {
    #[serde(flatten)]
    body: &'a DoctorBody,
    /// The notes of `synapsedb status`, which do not affect the exit status.
    notes: &'a [String],
}

pub(super) fn run(arguments: &Options) -> Result<ExitCode> {
    let cluster = arguments.data.cluster()?;
    let body: DoctorBody = config::get(&cluster, "/doctor")?;
    let notes = status::collect(&cluster).notes;
    if !arguments.format.is_json() {
        notes.iter().for_each(|note| print_line(format_args!("{:<9} {note}\n", "NOTE")));
    }
    match arguments.format.get() {
        Output::Json => {
            print_line(serde_json::to_string_pretty(&Report { body: &body, notes: &notes })?);
        }
        Output::Table if body.findings.is_empty() => print_line("No problems found."),
        Output::Table => {
            body.findings.iter().for_each(print_finding);
            let critical =
                body.findings.iter().filter(|found| found.severity == Severity::Critical).count();
            print_line(format_args!(
                "{critical} critical, {} warning(s).",
                body.findings.len() - critical
            ));
            if arguments.data.dir.is_some() && std::env::var_os("SYNAPSEDB_DATA").is_none() {
                let data = cluster.data.to_string_lossy().replace('\'', "'\\''");
                print_line(format_args!(
                    "Before running these commands: export SYNAPSEDB_DATA='{data}'"
                ));
            }
        }
    }
    Ok(if body.findings.is_empty() { ExitCode::SUCCESS } else { ExitCode::from(DEGRADED) })
}

fn print_finding(Finding { severity, check, nodes, message, command }: &Finding) {
    let severity = match severity {
        Severity::Critical => "CRITICAL",
        Severity::Warning => "WARNING",
    };
    let ids: Vec<_> = nodes.iter().map(ToString::to_string).collect();
    let nodes = match ids.as_slice() {
        [] => String::new(),
        [id] => format!(" (node {id})"),
        ids => format!(" (nodes {})", ids.join(", ")),
    };
    print_line(format_args!("{severity:<9} {check}: {message}{nodes}\n{:<9} {command}\n", ""));
}
