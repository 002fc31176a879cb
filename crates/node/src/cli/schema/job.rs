//! Fetches, follows and prints a job.

use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};
use synapsedb_jobs::api::JobBody;
use synapsedb_ops::layout::Cluster;

use crate::cli::progress::Progress;
use crate::cli::{api, output};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long a command waits for a job while no agent reports on it.
const OUTAGE_MAX: Duration = Duration::from_secs(120);

/// The route of a job.
pub(super) fn route(id: &str) -> Result<String> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
    ensure!(
        !id.is_empty() && id.bytes().all(is_allowed),
        "invalid job ID \"{id}\". `synapsedb schema ls` lists the jobs"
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
pub(in crate::cli) fn follow(cluster: &Cluster, id: &str) -> Result<JobBody> {
    let mut progress = Progress::start(&format!(
        "Waiting for job {id}, which continues if this command is interrupted"
    ));
    let mut last_seen = Instant::now();
    let result = loop {
        match fetch(cluster, id) {
            Ok(job) if job.state.is_finished() => break Ok(job),
            Ok(job) => {
                last_seen = Instant::now();
                progress
                    .set_message(&activity(&job).unwrap_or_else(|| job.state.word().to_owned()));
            }
            Err(error) if last_seen.elapsed() > OUTAGE_MAX => {
                break Err(error.context(format!(
                    "lost track of the job. Check it with `synapsedb schema show {id}`"
                )));
            }
            Err(_) => {}
        }
        std::thread::sleep(POLL_INTERVAL);
    };
    progress.clear();
    result
}

pub(in crate::cli) fn describe(job: &JobBody) -> String {
    let mut text = format!("Job {} ({}): {}\n", job.id, job.title, job.state.word());
    let rows = job.steps.iter().map(|step| {
        let node = step.node.map_or("-".to_owned(), |node| node.to_string());
        vec![step.name.clone(), node, step.state.clone()]
    });
    text += &output::table(["STEP", "NODE", "STATE"].map(String::from).to_vec(), rows.collect());
    for line in job.steps.iter().filter_map(|step| step.message.clone()).chain(activity(job)) {
        text += &format!("\n{line}");
    }
    text
}

fn activity(job: &JobBody) -> Option<String> {
    let progress = job.progress.as_ref()?;
    Some(match progress.total {
        0 => progress.activity.clone(),
        total => format!("[{}/{total}] {}", progress.done, progress.activity),
    })
}
