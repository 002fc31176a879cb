//! `synapsedb schema plan`: what each statement of a migration locks and rewrites.

use std::process::ExitCode;

use anyhow::Result;
use indicatif::HumanBytes;
use synapsedb_schema::migration::{PlanBody, PlannedFile, PlannedLock, PlannedStatement};

use super::DatabaseOptions;
use super::source::Source;
use crate::cli::output;

#[derive(clap::Args)]
pub(in crate::cli) struct Arguments {
    #[command(flatten)]
    options: DatabaseOptions,
    #[command(flatten)]
    source: Source,
}

pub(super) fn run(Arguments { options, source }: &Arguments) -> Result<ExitCode> {
    let (_, plan): (_, PlanBody) = source.post(&options.data, "/schema/plan")?;
    options.print(&plan, |plan| plan.files.iter().map(describe).collect::<Vec<_>>().join("\n"))?;
    Ok(ExitCode::SUCCESS)
}

fn describe(PlannedFile { name, state, steps, statements, .. }: &PlannedFile) -> String {
    let how = match steps {
        0 => return format!("{name}: already applied"),
        1 if statements.iter().all(|one| one.transactional) => "one transaction".to_owned(),
        1 => "one step outside a transaction".to_owned(),
        steps => format!("{steps} steps that commit separately"),
    };
    let header = ["LINE", "STEP", "STATEMENT", "LOCKS", "EFFECT"];
    format!(
        "{name}: {state}, {how}\n{}",
        output::table(header, statements.iter().map(row).collect())
    )
}

fn row(statement: &PlannedStatement) -> Vec<String> {
    let mut locks: Vec<String> = statement.locks.iter().map(lock).collect();
    locks.extend((!statement.locks_complete).then(|| "may lock other relations".to_owned()));
    let rewrite = statement
        .rewrites
        .map_or(Some("may rewrite a table"), |is| is.then_some("rewrites the table"));
    let effects = [
        rewrite,
        statement.scans.then_some("scans the table"),
        (!statement.transactional).then_some("runs outside a transaction"),
        statement.note.as_deref(),
    ];
    let effects: Vec<&str> = effects.into_iter().flatten().collect();
    let [line, step] = [statement.line, statement.step].map(|number| number.to_string());
    vec![line, step, statement.command.clone(), locks.join("\n"), effects.join("\n")]
}

fn lock(PlannedLock { relation, mode, blocks, estimated_bytes }: &PlannedLock) -> String {
    let size = estimated_bytes
        .map_or("does not exist yet".to_owned(), |bytes| HumanBytes(bytes).to_string());
    format!("{mode} on {relation} ({size}), blocks {blocks}")
}
