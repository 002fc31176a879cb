//! `synapsedb job …`: lists, follows and cancels jobs.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, bail, ensure};
use synapsedb_core::job::State;
use synapsedb_jobs::api::{JobBody, JobsBody};
use synapsedb_ops::layout::Cluster;
use synapsedb_ops::operations::launch::Launched;

use super::output::{self, Options, Output};
use super::progress::Progress;
use super::{FAILURE, api, health, print_line};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long a command waits for a job while no agent reports on it.
const OUTAGE_MAX: Duration = Duration::from_secs(120);

#[derive(clap::Subcommand)]
pub(super) enum Command {
    /// List the unfinished and the recently finished jobs
    Ls(Options),
    /// Show a job with its steps and progress
    Show(Arguments),
    /// Wait for a job, and fail unless it succeeds
    Wait(Arguments),
    /// Cancel a job; its finished steps are not undone
    Cancel(Arguments),
}

#[derive(clap::Args)]
pub(super) struct Arguments {
    /// The job, as shown by `job ls`
    job: String,
    #[command(flatten)]
    options: Options,
}

pub(super) fn run(command: &Command) -> Result<ExitCode> {
    let (arguments, expected) = match command {
        Command::Ls(options) => return ls(options),
        Command::Show(arguments) => (arguments, None),
        Command::Wait(arguments) => (arguments, Some(State::Succeeded)),
        Command::Cancel(arguments) => (arguments, Some(State::Cancelled)),
    };
    let (cluster, id) = (arguments.options.data.cluster()?, arguments.job.trim());
    if expected == Some(State::Cancelled) {
        api::post_to_any(&cluster, &format!("{}/cancel", route(id)?), &serde_json::json!({}))?;
    }
    let job = match (fetch(&cluster, id), expected) {
        (Ok(_), Some(_)) => follow(&cluster, id)?,
        (Err(_), Some(_)) if cluster.nodes.iter().any(is_in_operation) => follow(&cluster, id)?,
        (job, _) => job?,
    };
    arguments.options.print(&job, describe)?;
    Ok(if expected.is_none_or(|state| state == job.state) {
        ExitCode::SUCCESS
    } else {
        ExitCode::from(FAILURE)
    })
}

fn ls(options: &Options) -> Result<ExitCode> {
    let (_, body) = api::get_first(&options.data.cluster()?, "/jobs")?;
    let JobsBody { jobs } = serde_json::from_value(body.clone())?;
    let row = |job: JobBody| {
        vec![job.id, job.kind, job.state.word().to_owned(), job.submitted_at, job.title]
    };
    let header = ["JOB", "KIND", "STATE", "SUBMITTED", "TITLE"];
    print_line(match options.format.get() {
        Output::Json => serde_json::to_string_pretty(&body)?,
        Output::Table if jobs.is_empty() => "There are no jobs.".to_owned(),
        Output::Table => output::table(header, jobs.into_iter().map(row).collect()),
    });
    Ok(ExitCode::SUCCESS)
}

/// Waits for an operation, and prints its result.
pub(super) fn complete(cluster: &Cluster, launched: Launched) -> Result<ExitCode> {
    match launched {
        Launched::Job(id) => narrate(cluster, &id, None)?,
        Launched::Done(message) => print_line(message),
    }
    Ok(ExitCode::SUCCESS)
}

/// Prints the result of each step, until the job has succeeded or has reached the step named `until`.
pub(super) fn narrate(cluster: &Cluster, id: &str, until: Option<&str>) -> Result<()> {
    let mut printed = 0;
    let job = follow_until(cluster, id, |job, progress| {
        let ended = job
            .steps
            .iter()
            .take_while(|step| !["pending", "running", "failed"].contains(&&*step.state));
        for step in ended.skip(printed) {
            step.message.iter().for_each(|message| progress.print_line(message));
            printed += 1;
        }
        job.steps.iter().any(|step| step.state == "running" && Some(&*step.name) == until)
    })?;
    if let Some(step) = job.steps.iter().find(|step| step.state == "failed") {
        bail!("job {id} ({}) failed: {}", job.title, step.message.as_deref().unwrap_or_default());
    }
    ensure!(
        matches!(job.state, State::Succeeded | State::Running),
        "job {id} ended as {}",
        job.state.word()
    );
    Ok(())
}

/// The route of a job.
pub(super) fn route(id: &str) -> Result<String> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
    ensure!(
        !id.is_empty() && id.bytes().all(is_allowed),
        "invalid job ID \"{id}\". `synapsedb job ls` lists the jobs"
    );
    Ok(format!("/jobs/{id}"))
}

/// The job as the first ready agent that knows it reports it.
pub(super) fn fetch(cluster: &Cluster, id: &str) -> Result<JobBody> {
    let (_, body) =
        api::get_first(cluster, &route(id)?).map_err(|error| anyhow!("{}", error.root_cause()))?;
    Ok(serde_json::from_value(body)?)
}

/// Shows the job's progress until it has finished.
pub(super) fn follow(cluster: &Cluster, id: &str) -> Result<JobBody> {
    follow_until(cluster, id, |_, _| false)
}

fn follow_until(
    cluster: &Cluster,
    id: &str,
    mut is_far_enough: impl FnMut(&JobBody, &Progress) -> bool,
) -> Result<JobBody> {
    let mut progress = Progress::start(&format!(
        "Waiting for job {id}, which continues if this command is interrupted"
    ));
    let mut last_seen = Instant::now();
    let result = loop {
        match fetch(cluster, id) {
            Ok(job) if is_far_enough(&job, &progress) || job.state.is_finished() => break Ok(job),
            Ok(job) => {
                last_seen = Instant::now();
                if let Some(activity) = activity(&job) {
                    progress.set_message(&activity);
                }
            }
            // During a restore, the nodes serve only their health.
            Err(_) if cluster.nodes.iter().any(is_in_operation) => last_seen = Instant::now(),
            Err(error) if last_seen.elapsed() > OUTAGE_MAX => {
                break Err(error.context(format!(
                    "lost track of the job. Check it with `synapsedb job show {id}`"
                )));
            }
            Err(_) => {}
        }
        std::thread::sleep(POLL_INTERVAL);
    };
    progress.clear();
    result
}

pub(super) fn describe(job: &JobBody) -> String {
    let mut text = format!("Job {} ({}): {}\n", job.id, job.title, job.state.word());
    let rows = job.steps.iter().map(|step| {
        let node = step.node.map_or("-".to_owned(), |node| node.to_string());
        vec![step.name.clone(), node, step.state.clone()]
    });
    text += &output::table(["STEP", "NODE", "STATE"], rows.collect());
    for line in job.steps.iter().filter_map(|step| step.message.clone()).chain(activity(job)) {
        text += &format!("\n{line}");
    }
    text
}

fn is_in_operation(node: &synapsedb_ops::layout::Node) -> bool {
    health::ready(node).is_err_and(|reason| reason.to_string().starts_with("operation:"))
}

fn activity(job: &JobBody) -> Option<String> {
    let progress = job.progress.as_ref()?;
    Some(match progress.total {
        0 => progress.activity.clone(),
        total => format!("[{}/{total}] {}", progress.done, progress.activity),
    })
}
