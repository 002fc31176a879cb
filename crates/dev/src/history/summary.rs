//! Reports a run: counts by form and fault, the answers to interrupted commits, and anomalies with their transactions.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::fs::{self, File};
use std::io::{BufWriter, Write as _};
use std::path::Path;

use anyhow::Result;

use super::check::Anomaly;
use super::injection::Incident;
use super::load::{Recording, Sample};
use super::record::{Outcome, Time, Transaction};
use super::schedule::Fault;

const EXAMPLES_PER_KIND: usize = 3;
const TRANSACTIONS_PER_EXAMPLE: usize = 8;
const INDEFINITE_EXAMPLES: usize = 20;

/// Overlapping faults, from their start until the cluster was healthy again.
pub(super) struct Episode {
    pub(super) started_at: Time,
    pub(super) ended_at: Time,
    pub(super) incidents: Vec<Incident>,
}

impl Episode {
    pub(super) fn describe(&self) -> String {
        let describe = |it: &Incident| {
            let role = if it.is_primary { " (primary)" } else { "" };
            format!("{:?} on node {}{role} {} to {}", it.fault, it.node, it.started_at, it.ended_at)
        };
        self.incidents.iter().map(describe).collect::<Vec<_>>().join(", ")
    }

    /// Whether at most one node had been disabled by `time`. A node can stay down until the episode ends.
    fn has_majority(&self, time: Time) -> bool {
        let disabling = self.incidents.iter().filter(|it| it.fault.disables_node());
        let incidents: Vec<_> = disabling.filter(|it| it.started_at <= time).collect();
        incidents.iter().all(|it| it.fault != Fault::PowerLossAll)
            && incidents.iter().map(|it| it.slot).collect::<BTreeSet<_>>().len() <= 1
    }
}

pub(super) fn print_counts(recording: &Recording, episodes: &[Episode]) {
    let Recording { history, samples } = recording;
    let mut forms = BTreeMap::<_, [usize; 4]>::new();
    for (transaction, sample) in history.iter().zip(samples) {
        forms.entry(sample.form).or_default()[transaction.outcome as usize] += 1;
    }
    println!(
        "\n{:<14}{:>10}{:>10}{:>10}{:>14}",
        "form", "committed", "failed", "08007", "disconnected"
    );
    for (form, [committed, failed, unknown, disconnected]) in forms {
        let form = format!("{form:?}");
        println!("{form:<14}{committed:>10}{failed:>10}{unknown:>10}{disconnected:>14}");
    }
    let errors = samples.iter().filter_map(|sample| Some(&sample.error.as_ref()?.0));
    println!("errors: {}", counts(errors));
    let incidents = episodes.iter().flat_map(|episode| &episode.incidents);
    println!("faults: {}", counts(incidents.map(|incident| incident.fault)));
    let (mut routed, mut unrouted) = (Vec::new(), Vec::new());
    let mut indefinite = Vec::new();
    for (transaction, sample) in history.iter().zip(samples) {
        match interruption(transaction, sample, episodes) {
            Some(Interruption::Server) => {
                routed.push(transaction.outcome);
                indefinite.extend((!transaction.outcome.is_definite()).then_some(transaction));
            }
            Some(Interruption::OwnRouter) => unrouted.push(transaction.outcome),
            None => {}
        }
    }
    print_share("interrupted commits with a majority", &routed);
    print_share("  including those whose own router failed", &[routed, unrouted].concat());
    indefinite.iter().take(INDEFINITE_EXAMPLES).for_each(|it| println!("indefinite: {it}"));
}

pub(super) fn print_anomalies(
    anomalies: &[Anomaly],
    history: &[Transaction],
    episodes: &[Episode],
) {
    for group in anomalies.chunk_by(|first, second| first.kind == second.kind) {
        for anomaly in group.iter().take(EXAMPLES_PER_KIND) {
            println!("\n{}", excerpt(anomaly, history, episodes));
        }
    }
    println!("\nanomalies: {}", counts(anomalies.iter().map(|anomaly| anomaly.kind)));
}

/// Writes all anomalies, faults and transactions to a file.
pub(super) fn save(
    path: &Path,
    anomalies: &[Anomaly],
    history: &[Transaction],
    episodes: &[Episode],
) -> Result<()> {
    path.parent().map(fs::create_dir_all).transpose()?;
    let mut file = BufWriter::new(File::create(path)?);
    anomalies.iter().try_for_each(|it| writeln!(file, "{}\n", excerpt(it, history, episodes)))?;
    episodes.iter().try_for_each(|it| writeln!(file, "faults: {}", it.describe()))?;
    history.iter().enumerate().try_for_each(|(index, it)| writeln!(file, "T{index} {it}"))?;
    Ok(file.flush()?)
}

enum Interruption {
    Server,
    OwnRouter,
}

/// Whether a commit was interrupted while a majority existed. A client cannot see that a successful commit was
/// interrupted, so it counts only if it was in progress when the primary failed.
fn interruption(
    transaction: &Transaction,
    sample: &Sample,
    episodes: &[Episode],
) -> Option<Interruption> {
    let span = sample.commit_sent_at?..=transaction.ended_at;
    let episode = episode_at(transaction.ended_at, episodes)?;
    let mut failures =
        episode.incidents.iter().filter(|it| it.is_primary && it.fault.disables_node());
    let is_interrupted = match (transaction.outcome, &sample.error) {
        (Outcome::Committed, _) => failures.any(|it| span.contains(&it.started_at)),
        (Outcome::Failed, Some((sqlstate, is_from_server))) => {
            sqlstate == "40001" && !is_from_server
        }
        (Outcome::Failed, None) => false,
        (Outcome::Unknown | Outcome::Disconnected, _) => true,
    };
    let is_own_router = episode.incidents.iter().any(|it| {
        it.slot == sample.router && it.fault.disables_router() && it.started_at <= *span.end()
    });
    let interruption = if is_own_router { Interruption::OwnRouter } else { Interruption::Server };
    (is_interrupted && episode.has_majority(*span.end())).then_some(interruption)
}

/// The latest episode that started before `time`.
fn episode_at(time: Time, episodes: &[Episode]) -> Option<&Episode> {
    episodes[..episodes.partition_point(|episode| episode.started_at <= time)].last()
}

fn print_share(subject: &str, outcomes: &[Outcome]) {
    let definite = outcomes.iter().filter(|outcome| outcome.is_definite()).count();
    println!(
        "{subject}: {definite} of {} definite ({:.1} %); {}",
        outcomes.len(),
        100.0 * definite as f64 / outcomes.len().max(1) as f64,
        counts(outcomes.iter())
    );
}

fn excerpt(anomaly: &Anomaly, history: &[Transaction], episodes: &[Episode]) -> String {
    let mut lines = vec![format!("{:?}: {}", anomaly.kind, anomaly.detail)];
    let shown = anomaly.transactions.iter().take(TRANSACTIONS_PER_EXAMPLE);
    lines.extend(shown.map(|index| format!("  T{index} {}", history[*index])));
    if anomaly.transactions.len() > TRANSACTIONS_PER_EXAMPLE {
        lines
            .push(format!("  followed by {:?}", &anomaly.transactions[TRANSACTIONS_PER_EXAMPLE..]));
    }
    if let Some(first) = anomaly.transactions.first().map(|index| &history[*index])
        && let Some(episode) = episode_at(first.ended_at, episodes)
        && episode.ended_at >= first.started_at
    {
        lines.push(format!("  during {}", episode.describe()));
    }
    lines.join("\n")
}

fn counts(items: impl Iterator<Item = impl Debug>) -> String {
    let mut counts = BTreeMap::<_, usize>::new();
    items.for_each(|item| *counts.entry(format!("{item:?}").replace('"', "")).or_default() += 1);
    let parts: Vec<_> = counts.iter().map(|(name, count)| format!("{name} {count}")).collect();
    if parts.is_empty() { "none".to_owned() } else { parts.join(", ") }
}
