//! Runs many schedules concurrently, saves the failing ones, and shrinks one of each group.

use std::cell::{Cell, RefCell};
use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use futures_util::future::try_join_all;

use super::finding::{Anomaly, Example, Finding};
use super::fixture::Fixture;
use super::generator::generate;
use super::history::History;
use super::schedule::{Bindings, SESSIONS, Schedule, Step, transaction_numbers};
use super::sessions::Sessions;
use super::summary::Summary;
use super::{oracle, runner};
use crate::differential::campaign::{Campaign, PROGRESS_INTERVAL};
use crate::differential::clients::rules::Grammar;
use crate::differential::generator::Storage;
use crate::differential::shrink::Shrinker;

/// The source of a campaign's schedules.
#[derive(Clone, Copy)]
pub enum Workload<'a> {
    /// One schedule for each seed.
    Generated(&'a Grammar),
    /// Repetitions of a schedule with this name.
    Replayed(&'a str, &'a Schedule),
}

/// The state that the workers share.
struct Progress<'a> {
    campaign: &'a Campaign,
    workload: Workload<'a>,
    count: u64,
    started: Cell<u64>,
    /// The number of groups that workers have taken for shrinking.
    reported: Cell<usize>,
    summary: RefCell<Summary>,
}

/// Runs one schedule at a time.
struct Worker<'a> {
    fixture: &'a Fixture,
    tested: Sessions<'a>,
    plain: Sessions<'a>,
}

/// Runs `count` schedules, and prints the progress and an example of each group of findings.
///
/// # Errors
/// When the test itself cannot continue. Findings are part of the summary.
pub async fn run(
    campaign: &Campaign,
    fixture: &Fixture,
    workload: Workload<'_>,
    count: u64,
) -> Result<Summary> {
    let jobs = count.min(u64::from(campaign.jobs));
    let mut workers = try_join_all((0..jobs).map(|_| Worker::connect(fixture))).await?;
    let (started, reported, summary) = (Cell::new(0), Cell::new(0), RefCell::default());
    let progress = Progress { campaign, workload, count, started, reported, summary };
    let start = Instant::now();
    tokio::select! {
        result = try_join_all(workers.iter_mut().map(|worker| progress.test(worker))) => result.map(drop)?,
        result = fixture.delay_apply() => result?,
        () = progress.print_periodically(start) => {}
    }
    progress.print(start);
    let summary = progress.summary.take();
    let seconds = if campaign.no_shrink { 0 } else { campaign.shrink_seconds };
    let deadline = Instant::now() + Duration::from_secs(seconds);
    let reports = workers.iter_mut().map(|worker| progress.report(worker, &summary, deadline));
    tokio::select! {
        result = try_join_all(reports) => result.map(drop)?,
        result = fixture.delay_apply() => result?,
    }
    Ok(summary)
}

impl Progress<'_> {
    async fn test(&self, worker: &mut Worker<'_>) -> Result<()> {
        while let Some(seed) = self.next_seed() {
            let (rule, schedule) = match self.workload {
                Workload::Generated(grammar) => generate(grammar, worker.fixture.storage, seed)?,
                Workload::Replayed(name, schedule) => (name, schedule.clone()),
            };
            let (history, examples) = worker
                .run(&schedule)
                .await
                .with_context(|| format!("could not run seed {seed}"))?;
            for example in &examples {
                self.save(&format!("{rule}-{seed}"), example)?;
            }
            self.summary.borrow_mut().record(rule, seed, &history, examples);
        }
        Ok(())
    }

    async fn report(
        &self,
        worker: &mut Worker<'_>,
        summary: &Summary,
        deadline: Instant,
    ) -> Result<()> {
        loop {
            let index = self.reported.replace(self.reported.get() + 1);
            let Some(((_, rule), group)) = summary.groups.iter().nth(index) else { return Ok(()) };
            let shortest = group.iter().min_by_key(|(_, example)| example.history.len());
            let (seed, example) = shortest.context("a group has no example")?;
            let shrunk = worker.shrink(example, deadline).await?;
            let suffix = if shrunk.is_some() { "-shrunk" } else { "" };
            let example = shrunk.as_ref().unwrap_or(example);
            let path = self.save(&format!("{rule}-{seed}{suffix}"), example)?;
            println!("\nFAILED {}\n{example}", path.display());
        }
    }

    fn next_seed(&self) -> Option<u64> {
        let index = self.started.replace(self.started.get() + 1);
        let continues = self.campaign.keep_going || self.summary.borrow().total.failed == 0;
        (continues && index < self.count).then_some(self.campaign.seed.wrapping_add(index))
    }

    fn save(&self, name: &str, example: &Example) -> Result<PathBuf> {
        let name = format!("{name}-{}.sql", example.finding.anomaly).replace(' ', "-");
        let path = self.campaign.output.join(name);
        fs::create_dir_all(&self.campaign.output)
            .and_then(|()| fs::write(&path, example.to_string()))
            .with_context(|| format!("could not write {}", path.display()))?;
        Ok(path)
    }

    async fn print_periodically(&self, start: Instant) {
        loop {
            tokio::time::sleep(PROGRESS_INTERVAL).await;
            self.print(start);
        }
    }

    fn print(&self, start: Instant) {
        let (summary, seconds) = (self.summary.borrow(), start.elapsed().as_secs());
        println!(
            "{seconds} s: {} schedules, {} failed",
            summary.total.schedules, summary.total.failed
        );
    }
}

impl<'a> Worker<'a> {
    async fn connect(fixture: &'a Fixture) -> Result<Self> {
        let (tested, plain) = (fixture.tested_sessions().await?, fixture.plain_sessions().await?);
        Ok(Self { fixture, tested, plain })
    }

    async fn run(&mut self, schedule: &Schedule) -> Result<(History, Vec<Example>)> {
        let fixture = self.fixture;
        let bindings = Bindings { run: fixture.unique_number(), keys: schedule.keys };
        let is_sharded = matches!(fixture.storage, Storage::Sharded { .. });
        let (history, mut findings) =
            runner::run(&mut self.tested, schedule, bindings, is_sharded).await;
        if findings.iter().any(|finding| finding.anomaly == Anomaly::NoResponse) {
            self.tested = fixture.tested_sessions().await?;
        } else {
            findings.extend(oracle::check(fixture, &mut self.plain, schedule, &history).await?);
        }
        let example = |finding: Finding| Example {
            schedule: schedule.clone(),
            finding,
            history: history.to_string(),
        };
        let examples: Vec<Example> = findings.into_iter().map(example).collect();
        Ok((history, examples))
    }

    /// Returns a shorter schedule with the same anomaly, if one is found by the deadline.
    async fn shrink(&mut self, example: &Example, deadline: Instant) -> Result<Option<Example>> {
        let mut shortest: Option<Example> = None;
        let fails = async |steps: Vec<Step>| -> Result<bool> {
            if steps.is_empty() || transaction_numbers(&steps).is_err() {
                return Ok(false);
            }
            let schedule = Schedule { steps, ..example.schedule.clone() };
            let (_, mut found) = Box::pin(self.run(&schedule)).await?;
            found.retain(|other| other.finding.anomaly == example.finding.anomaly);
            let Some(shorter) = found.pop() else { return Ok(false) };
            shortest = Some(shorter);
            Ok(true)
        };
        let mut shrinker = Shrinker { steps: example.schedule.steps.clone(), deadline, fails };
        for session in (0..SESSIONS).rev() {
            shrinker.try_removing(|_, step| step.session == session).await?;
        }
        shrinker.minimize().await?;
        Ok(shortest)
    }
}
