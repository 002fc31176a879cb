//! Runs the schedules of consecutive seeds, and shrinks and saves their differences.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::{Duration, Instant};

use anyhow::Result;

use super::comparison::Allowance;
use super::fixture::Fixture;
use super::generator::Generator;
use super::rules::Grammar;
use super::runner::{Difference, Runner, replay};
use super::schedule::{Action, Endpoint, Schedule, Step};
use crate::differential::campaign::{Campaign, PROGRESS_INTERVAL};
use crate::differential::shrink::Shrinker;

/// The result of a campaign.
#[derive(Debug, Default)]
pub struct Summary {
    /// The seeds of the schedules with a difference.
    pub failed_seeds: Vec<u64>,
    /// The number of sessions that have continued after a switchover.
    pub survivors: usize,
    /// The number of sessions that a switchover has ended with an error.
    pub ended_sessions: usize,
    rules: BTreeMap<String, Counts>,
    allowances: BTreeMap<Allowance, usize>,
    /// The steps of connected clients.
    endpoints: BTreeMap<Endpoint, usize>,
}

#[derive(Debug, Default)]
struct Counts {
    steps: usize,
    errors: usize,
}

/// Runs schedules with this number of concurrent clients, and prints the progress and the differences.
///
/// # Errors
/// When the test itself cannot continue. Differences are part of the summary.
pub async fn run_seeds(
    campaign: &Campaign,
    fixture: &Fixture,
    grammar: &Grammar,
    clients: u16,
) -> Result<Summary> {
    let (mut summary, mut seed) = (Summary::default(), campaign.seed);
    let (start, mut last_progress) = (Instant::now(), Instant::now());
    while summary.steps() < campaign.statements
        && (campaign.keep_going || summary.failed_seeds.is_empty())
    {
        let router = &fixture.routers[seed as usize % fixture.routers.len()];
        let mut generator = Generator::new(grammar, router, clients, seed);
        let mut runner = Runner::new(fixture, router);
        for index in 0..grammar.steps.max(1) {
            let (rule, step) = match fixture.has_switchovers && index == grammar.steps / 2 {
                true => ("switchover", Step::parse(0, "\\switchover")?),
                false => generator.next_step(&runner)?,
            };
            if let Some(endpoint) = runner.endpoint(step.client) {
                *summary.endpoints.entry(endpoint).or_default() += 1;
            }
            runner.run(step).await;
            let counts = summary.rules.entry(rule.to_owned()).or_default();
            counts.steps += 1;
            counts.errors += std::mem::take(&mut runner.errors);
            if runner.has_failed() {
                break;
            }
        }
        summary.survivors += runner.switched.0;
        summary.ended_sessions += runner.switched.1;
        for allowance in &runner.comparison.allowances {
            *summary.allowances.entry(*allowance).or_default() += 1;
        }
        if let Some(difference) = runner.finish().await? {
            summary.failed_seeds.push(seed);
            report(campaign, fixture, &format!("clients-seed-{seed}"), difference).await?;
        }
        if last_progress.elapsed() >= PROGRESS_INTERVAL || summary.steps() >= campaign.statements {
            last_progress = Instant::now();
            println!(
                "{} s: seeds {} to {seed}, {} steps, {} failed seeds",
                start.elapsed().as_secs(),
                campaign.seed,
                summary.steps(),
                summary.failed_seeds.len()
            );
        }
        seed = seed.wrapping_add(1);
    }
    Ok(summary)
}

/// Returns the shortest schedule found within `limit` in which the same step has the same symptom.
///
/// # Errors
/// As for [`replay`].
pub async fn shrink(
    fixture: &Fixture,
    mut difference: Difference,
    limit: Duration,
) -> Result<Difference> {
    let Schedule { pool_size, steps } = difference.schedule.clone();
    let clients: BTreeSet<u32> = steps.iter().map(|step| step.client).collect();
    let fails = async |steps: Vec<Step>| -> Result<bool> {
        if difference.step.as_ref().is_some_and(|step| !reaches(&steps, step)) {
            return Ok(false);
        }
        match replay(fixture, &Schedule { pool_size, steps }).await? {
            Some(found)
                if found.step == difference.step
                    && found.failure.symptom == difference.failure.symptom =>
            {
                difference = found;
                Ok(true)
            }
            _ => Ok(false),
        }
    };
    let mut shrinker = Shrinker { steps, deadline: Instant::now() + limit, fails };
    // The cause is usually recent.
    for kept in [4, 16, 64] {
        let end = shrinker.steps.len().saturating_sub(kept);
        shrinker.try_removing(|index, step| index < end && !is_login(step)).await?;
    }
    for client in clients {
        shrinker.try_removing(|_, step| step.client == client).await?;
    }
    shrinker.minimize().await?;
    Ok(difference)
}

/// Saves a failing schedule, and then its shrunk form.
pub(crate) async fn report(
    campaign: &Campaign,
    fixture: &Fixture,
    name: &str,
    difference: Difference,
) -> Result<()> {
    campaign.save(name, &difference.schedule, &difference.failure)?;
    if !campaign.no_shrink {
        let shrunk =
            shrink(fixture, difference, Duration::from_secs(campaign.shrink_seconds)).await?;
        campaign.save(&format!("{name}-shrunk"), &shrunk.schedule, &shrunk.failure)?;
        println!("{}", shrunk.schedule);
    }
    Ok(())
}

impl Summary {
    /// Returns the number of steps that ran.
    pub fn steps(&self) -> usize {
        self.rules.values().map(|counts| counts.steps).sum()
    }

    /// Returns the number of steps that failed on the plain server.
    pub fn errors(&self) -> usize {
        self.rules.values().map(|counts| counts.errors).sum()
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, output: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(output, "{:24}{:>8}{:>8}", "rule", "steps", "errors")?;
        for (rule, Counts { steps, errors }) in &self.rules {
            writeln!(output, "{rule:24}{steps:8}{errors:8}")?;
        }
        writeln!(output, "{:24}{:8}{:8}", "total", self.steps(), self.errors())?;
        writeln!(output, "steps by endpoint: {:?}", self.endpoints)?;
        for (allowance, count) in &self.allowances {
            writeln!(output, "allowed {count} times: {}", allowance.description())?;
        }
        if self.survivors + self.ended_sessions > 0 {
            let (survivors, ended) = (self.survivors, self.ended_sessions);
            writeln!(
                output,
                "{survivors} sessions survived a switchover, and {ended} received an error"
            )?;
        }
        write!(output, "{} failed seeds", self.failed_seeds.len())
    }
}

/// Whether the steps contain `target` and the login of its client.
fn reaches(steps: &[Step], target: &Step) -> bool {
    steps.contains(target)
        && steps.iter().any(|step| step.client == target.client && is_login(step))
}

fn is_login(step: &Step) -> bool {
    matches!(step.action, Action::Connect(_))
}
