//! `synapsedb import`: moves a live PostgreSQL database into the cluster.

use std::process::ExitCode;

use anyhow::{Context as _, Result, ensure};
use serde_json::json;
use synapsedb_core::job::State;
use synapsedb_external::request::{ImportOptions, Task};
use synapsedb_external::{IMPORT, STREAM};
use synapsedb_jobs::api::{JobBody, JobsBody};

use super::output::{DatabaseOptions, confirm};
use super::{DatabaseSelection, FAILURE, api, external, job, print_line};

#[derive(clap::Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub(super) struct Arguments {
    #[command(subcommand)]
    command: Option<Command>,
    /// Source database, as postgresql://user@host:port/database; PGPASSWORD can supply the password
    #[arg(long, value_name = "URL", required = true)]
    from: Option<String>,
    /// Run only the checks
    #[arg(long)]
    check: bool,
    /// First drop the cluster's objects that the source also has
    #[arg(long)]
    clean: bool,
    /// Number of concurrent copies
    #[arg(long, short, value_name = "N", default_value_t = 4, value_parser = clap::value_parser!(u8).range(1..=32))]
    jobs: u8,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    target: DatabaseSelection,
}

#[derive(clap::Subcommand)]
enum Command {
    /// Show the progress and the lag
    Status(DatabaseOptions),
    /// Verify the rows, make the source read-only, and set the sequences
    Cutover {
        /// Continue although the source's schema has changed
        #[arg(long)]
        ignore_schema_changes: bool,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        target: DatabaseSelection,
    },
    /// Stop the import, and drop its replication slot on the source
    Cancel(DatabaseSelection),
}

pub(super) fn run(arguments: &Arguments) -> Result<ExitCode> {
    match &arguments.command {
        None => start(arguments)?,
        Some(Command::Status(options)) => {
            let import = find(&options.data)?;
            options.print(&import, job::describe)?;
            if import.state == State::Failed {
                return Ok(ExitCode::from(FAILURE));
            }
        }
        Some(Command::Cutover { ignore_schema_changes, yes, target }) => {
            let (cluster, id) = (target.data.cluster()?, running(target)?);
            if !yes {
                confirm("The tables of the source become read-only. Continue?")?;
            }
            let body = json!({ "ignore_schema_changes": ignore_schema_changes });
            job::narrate(
                &cluster,
                &external::submit(&cluster, &format!("/external/{id}/cutover"), &body)?,
                None,
            )?;
            let last = job::follow(&cluster, &id)?.steps.pop();
            last.and_then(|step| step.message).into_iter().for_each(print_line);
        }
        Some(Command::Cancel(target)) => {
            external::cancel(&target.data.cluster()?, &running(target)?)?;
            print_line(
                "The import is canceled, and has left nothing on the source. The cluster keeps the copied tables.",
            );
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn start(
    &Arguments { ref from, check, clean, jobs, yes, ref target, .. }: &Arguments,
) -> Result<()> {
    if clean && !check && !yes {
        confirm(
            "The cluster's objects that the source also has are dropped, with their dependents. Continue?",
        )?;
    }
    let task = Task::Import(ImportOptions { jobs, clean, only_check: check });
    let id = external::start(target, from.as_deref().unwrap_or_default(), task)?;
    job::narrate(&target.data.cluster()?, &id, Some(STREAM))?;
    if !check {
        print_line(
            "Changes keep streaming. Finish with `synapsedb import cutover`, or `synapsedb import cancel`.",
        );
    }
    Ok(())
}

/// The running import, or else the last one.
fn find(target: &DatabaseSelection) -> Result<JobBody> {
    let JobsBody { mut jobs } =
        serde_json::from_value(api::get_first(&target.data.cluster()?, "/jobs")?.1)?;
    jobs.retain(|job| {
        job.kind == IMPORT && (target.database.is_none() || job.database == target.database)
    });
    let running = jobs.iter().filter(|job| !job.state.is_finished()).count();
    ensure!(running < 2, "several imports are running; specify --database");
    jobs.pop().context("there is no import; start one with `synapsedb import --from URL`")
}

fn running(target: &DatabaseSelection) -> Result<String> {
    let JobBody { id, state, .. } = find(target)?;
    ensure!(
        !state.is_finished(),
        "no import is running; the last one, job {id}, ended as {}",
        state.word()
    );
    Ok(id)
}
