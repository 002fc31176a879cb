//! Runs the scenarios of consecutive seeds, and reproduces, shrinks and saves their failures.

use std::fmt::Display;
use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};

use super::failure::Failure;
use super::generator::{Grammar, generate};
use super::harness::{Batch, Harness};
use super::reference::Expectation;
use super::script::{Script, Step};
use super::statistics::Statistics;

pub(super) const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// What to run, and how to handle failures.
#[derive(Clone, Debug, clap::Args)]
pub struct Campaign {
    /// Seed of the first scenario; each further scenario takes the next seed
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
    /// Minimum number of statements; 1 runs a single scenario
    #[arg(long, visible_alias = "steps", default_value_t = 5_000)]
    pub statements: usize,
    /// Number of concurrent scenarios; with sharded tables always 1, except with --schedules
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u16).range(1..=16))]
    pub jobs: u16,
    /// Continue after a failure
    #[arg(long)]
    pub keep_going: bool,
    /// Save failing scripts without shrinking them
    #[arg(long)]
    pub no_shrink: bool,
    /// Time limit for shrinking one script; with --schedules, for all scripts
    #[arg(long, default_value_t = 120)]
    pub shrink_seconds: u64,
    /// Directory for failing scripts
    #[arg(long, value_name = "DIR", default_value = "target/differential")]
    pub output: PathBuf,
}

/// The result of a campaign.
#[derive(Debug, Default)]
pub struct Report {
    /// The statements that ran.
    pub statistics: Statistics,
    /// The seeds of the failed scenarios.
    pub failed_seeds: Vec<u64>,
}

impl Campaign {
    /// Runs the scenarios, and prints the progress and the failures.
    ///
    /// # Errors
    /// When the test itself cannot continue. Differences are part of the report.
    pub async fn run(&self, harness: &mut Harness, grammar: &Grammar) -> Result<Report> {
        let mut report = Report::default();
        let (start, mut last_progress) = (Instant::now(), Instant::now());
        let (mut seed, mut generated) = (self.seed, 0);
        let jobs = if grammar.runs_alone() { 1 } else { usize::from(self.jobs) };
        while generated < self.statements && (self.keep_going || report.failed_seeds.is_empty()) {
            let (mut seeds, mut scenarios) = (Vec::new(), Vec::new());
            while generated < self.statements && scenarios.len() < jobs {
                let scenario = generate(grammar, harness.reference(), seed).await?;
                generated += scenario.iter().filter(|step| step.kind.is_some()).count();
                scenarios.push(scenario);
                seeds.push(seed);
                seed = seed.wrapping_add(1);
            }
            let batch = harness.run_batch(&scenarios).await?;
            for execution in &batch.executions {
                let statistics = &mut report.statistics;
                count(statistics, &execution.steps);
                statistics.comparisons += usize::from(execution.failures.is_empty());
                execution.refusals.iter().for_each(|refusal| statistics.record_refusal(refusal));
                execution
                    .failures
                    .iter()
                    .for_each(|(_, failure)| statistics.record_failure(&failure.symptom));
                generated -= execution.skipped;
            }
            report.failed_seeds.extend(self.investigate(harness, &seeds, &scenarios, batch).await?);
            if last_progress.elapsed() >= PROGRESS_INTERVAL || generated >= self.statements {
                last_progress = Instant::now();
                println!(
                    "{} s: seeds {} to {}, {} statements, {} switchovers, {} failed seeds",
                    start.elapsed().as_secs(),
                    self.seed,
                    seed.wrapping_sub(1),
                    report.statistics.total.statements,
                    report.statistics.switchovers,
                    report.failed_seeds.len()
                );
            }
        }
        Ok(report)
    }

    /// Saves a script that fails when it runs alone, and then its shrunk form.
    pub(super) async fn report_failure(
        &self,
        harness: &mut Harness,
        name: &str,
        script: Script,
        failure: Failure,
    ) -> Result<()> {
        self.save(name, &script, &failure)?;
        if !self.no_shrink {
            println!("shrinking {} steps", script.steps.len());
            let limit = Duration::from_secs(self.shrink_seconds);
            let (script, failure) = harness.shrink(script, failure, limit).await?;
            self.save(&format!("{name}-shrunk"), &script, &failure)?;
            println!("{script}");
        }
        Ok(())
    }

    /// Reports the failures of a batch, and returns their seeds.
    async fn investigate(
        &self,
        harness: &mut Harness,
        seeds: &[u64],
        scenarios: &[Vec<Expectation>],
        batch: Batch,
    ) -> Result<Vec<u64>> {
        let script = |index: usize, step| batch.executions[index].script(&scenarios[index], step);
        let name = |index: usize, step: usize| format!("seed-{}-step-{}", seeds[index], step + 1);
        let mut failures = Vec::new();
        for (index, execution) in batch.executions.iter().enumerate() {
            failures.extend(
                execution.failures.iter().map(|(step, failure)| (index, *step, failure.clone())),
            );
        }
        if let Some(failure) = batch.failure.as_ref().filter(|_| failures.is_empty()) {
            println!("one of the seeds {seeds:?} failed: {failure}");
            for (index, end) in scenarios.iter().map(Vec::len).enumerate() {
                failures.extend(
                    harness.replay(&script(index, end)).await?.map(|found| (index, end, found)),
                );
            }
            if failures.is_empty() {
                println!("none of these scenarios fails when it runs alone");
                harness.keep_data();
                return Ok(seeds.to_vec());
            }
        }
        for (index, step, failure) in &failures {
            self.save(&name(*index, *step), &script(*index, *step), failure)?;
        }
        let shrunk_max = if self.keep_going { failures.len() } else { 1 };
        for (index, step, _) in failures.iter().take(shrunk_max).filter(|_| !self.no_shrink) {
            if let Some(failure) = harness.replay(&script(*index, *step)).await? {
                self.report_failure(harness, &name(*index, *step), script(*index, *step), failure)
                    .await?;
            } else {
                println!("seed {} does not fail when it runs alone", seeds[*index]);
                harness.keep_data();
            }
        }
        failures.dedup_by_key(|(index, ..)| *index);
        Ok(failures.iter().map(|(index, ..)| seeds[*index]).collect())
    }

    pub(super) fn save(&self, name: &str, script: &dyn Display, failure: &Failure) -> Result<()> {
        let path = self.output.join(format!("{name}.sql"));
        println!("FAILED {}: {}", path.display(), failure.to_string().replace('\n', "\n    "));
        let comment = failure.to_string().replace('\n', "\n--   ");
        fs::create_dir_all(&self.output)
            .and_then(|()| fs::write(&path, format!("-- {comment}\n{script}")))
            .with_context(|| format!("could not write {}", path.display()))
    }
}

pub(super) fn count(statistics: &mut Statistics, steps: &[Expectation]) {
    for Expectation { step, kind, outcome } in steps {
        match (step, kind) {
            (Step::Sql(_), Some(kind)) => statistics.record(kind, outcome),
            (Step::Sql(_), None) => {}
            (Step::Compare, _) => statistics.comparisons += 1,
            (Step::Switchover, _) => statistics.switchovers += 1,
        }
    }
}
