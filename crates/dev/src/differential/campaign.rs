//! Runs the scenarios of consecutive seeds, and reproduces, shrinks and saves their failures.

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

const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// What to run, and how to handle failures.
#[derive(Clone, Debug, clap::Args)]
pub struct Campaign {
    /// Seed of the first scenario; each further scenario takes the next seed
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
    /// Minimum number of statements; 1 runs a single scenario
    #[arg(long, default_value_t = 5_000)]
    pub statements: usize,
    /// Number of concurrent scenarios
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u16).range(1..=16))]
    pub jobs: u16,
    /// Continue after a failure
    #[arg(long)]
    pub keep_going: bool,
    /// Save failing scripts without shrinking them
    #[arg(long)]
    pub no_shrink: bool,
    /// Time limit for shrinking one script
    #[arg(long, default_value_t = 120)]
    pub shrink_seconds: u64,
    /// Directory for failing scripts
    #[arg(long, value_name = "DIR", default_value = "target/differential")]
    pub output: PathBuf,
}

/// The result of a campaign.
#[derive(Debug, Default)]
pub struct Report {
    /// The statements whose responses equaled the plain server's.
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
        while generated < self.statements && (self.keep_going || report.failed_seeds.is_empty()) {
            let (mut seeds, mut scenarios) = (Vec::new(), Vec::new());
            while generated < self.statements && scenarios.len() < usize::from(self.jobs) {
                let scenario = generate(grammar, harness.reference(), seed).await?;
                generated += scenario.iter().filter(|step| step.kind.is_some()).count();
                scenarios.push(scenario);
                seeds.push(seed);
                seed = seed.wrapping_add(1);
            }
            let batch = harness.run_batch(&scenarios).await?;
            for (scenario, execution) in scenarios.iter().zip(&batch.executions) {
                count(&mut report.statistics, &scenario[..execution.passed]);
                report.statistics.comparisons += usize::from(execution.failure.is_none());
            }
            report.failed_seeds.extend(self.investigate(harness, &seeds, &scenarios, batch).await?);
            if last_progress.elapsed() >= PROGRESS_INTERVAL || generated >= self.statements {
                last_progress = Instant::now();
                println!(
                    "{} s: seeds {} to {}, {} statements, {} switchovers, {} failures",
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
        let script = |index: usize| {
            let steps = scenarios[index].iter().take(batch.executions[index].passed + 1);
            Script { steps: steps.map(|expectation| expectation.step.clone()).collect() }
        };
        let name = |index: usize| format!("seed-{}", seeds[index]);
        let executions = batch.executions.iter().enumerate();
        let mut failures: Vec<_> =
            executions.filter_map(|(index, run)| Some((index, run.failure.clone()?))).collect();
        if let Some(failure) = batch.failure.as_ref().filter(|_| failures.is_empty()) {
            println!("one of the seeds {seeds:?} failed: {failure}");
            for index in 0..seeds.len() {
                failures.extend(harness.replay(&script(index)).await?.map(|found| (index, found)));
            }
            if failures.is_empty() {
                println!("none of these scenarios fails when it runs alone");
                harness.keep_data();
                return Ok(seeds.to_vec());
            }
        }
        for (index, failure) in &failures {
            self.save(&name(*index), &script(*index), failure)?;
        }
        let shrunk_max = if self.keep_going { failures.len() } else { 1 };
        for (index, _) in failures.iter().take(shrunk_max).filter(|_| !self.no_shrink) {
            if let Some(failure) = harness.replay(&script(*index)).await? {
                self.report_failure(harness, &name(*index), script(*index), failure).await?;
            } else {
                println!("seed {} does not fail when it runs alone", seeds[*index]);
                harness.keep_data();
            }
        }
        Ok(failures.iter().map(|(index, _)| seeds[*index]).collect())
    }

    fn save(&self, name: &str, script: &Script, failure: &Failure) -> Result<()> {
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
