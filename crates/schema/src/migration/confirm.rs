//! The second step of a migration job: waits until every running node has applied the files.

use std::time::Duration;

use synapsedb_cluster::runtime::tick;
use synapsedb_core::ids::NodeId;
use synapsedb_jobs::{Assignment, Liveness, StepError};

use super::member::{Member, Request};
use super::server::Report;

const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(2);

pub(super) async fn run(member: &Member, step: &Assignment) -> Result<String, StepError> {
    let files = member.submission(&step.job.id).await?.files;
    let request = Request::Report(files.into_iter().map(|file| file.name).collect());
    let (mut liveness, mut pause, mut done) = (Liveness::default(), PAUSE_MIN, Vec::new());
    loop {
        let lost = liveness.observe(&member.cluster.gossip.view()).lost;
        let state = member.cluster.raft.state();
        let (down, due): (Vec<_>, Vec<_>) = state
            .active_nodes()
            .filter(|node| !done.contains(node))
            .partition(|node| lost.contains(node));
        let (mut waiting, mut quarantined) = (Vec::new(), Vec::new());
        for (node, report) in member.call_all::<Report>(&due, &request).await {
            match report {
                Ok(Report { quarantined: Some(change), .. }) => {
                    quarantined.push(format!("node {node} has quarantined {change}"));
                }
                Ok(Report { is_applied: true, .. }) => done.push(node),
                Ok(_) => waiting.push(format!("node {node}")),
                Err(error) => waiting.push(format!("node {node} ({error:#})")),
            }
        }
        if !quarantined.is_empty() {
            return Err(StepError::Failed(format!(
                "the migration is committed, but {}. Remove the cause and run `synapsedb repl retry`; \
                 `synapsedb repl quarantine` lists all changes",
                quarantined.join("; ")
            )));
        }
        if waiting.is_empty() && !done.is_empty() {
            done.sort_unstable();
            let later = format!(". Down, and will apply it on return: {}", list(&down));
            return Ok(format!(
                "Applied on {}{}",
                list(&done),
                if down.is_empty() { "" } else { &later }
            ));
        }
        let activity = format!("waiting for {}", waiting.join(", "));
        step.report(done.len() as u64, (done.len() + waiting.len()) as u64, activity);
        tokio::select! {
            () = tick::rest(pause) => pause = PAUSE_MAX.min(pause * 2),
            () = step.stopped() => {
                let message = "The migration is committed and continues to replicate; only the wait was cancelled";
                return Err(StepError::Cancelled(message.to_owned()));
            }
        }
    }
}

fn list(nodes: &[NodeId]) -> String {
    nodes.iter().map(|node| format!("node {node}")).collect::<Vec<_>>().join(", ")
}
