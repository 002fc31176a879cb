//! Runs one scenario on the cluster, and checks each response against the plain server's.

use super::failure::{Failure, Symptom, row_difference};
use super::reference::{Expectation, Reference};
use super::refusals;
use super::sandbox::{Outcome, Sandbox};
use super::script::{Script, Step};
use super::target::Target;

/// A scenario ends after this many failures, which then probably have a common cause.
const FAILURES_MAX: usize = 50;
const IN_FAILED_TRANSACTION: &str = "25P02";

/// The record of a scenario's execution.
#[derive(Default)]
pub(super) struct Execution {
    /// The steps that ran, with the plain server's responses.
    pub(super) steps: Vec<Expectation>,
    /// Each failure with the index of its step.
    pub(super) failures: Vec<(usize, Failure)>,
    /// The manual's quotation for each refused statement.
    pub(super) refusals: Vec<String>,
    /// The number of statements that tested nothing, because the cluster had aborted their transaction.
    pub(super) skipped: usize,
}

/// Runs a scenario in new schemas for as long as both sides have the same data, and drops the schemas.
pub(super) async fn execute(
    target: &Target,
    reference: &Reference,
    scenario: &[Expectation],
) -> Execution {
    let mut execution = Execution::default();
    let result = async {
        let mut sandbox = target.sandbox().await?;
        let result = execution.run(target, reference, &mut sandbox, scenario).await;
        result.and(sandbox.remove().await.map_err(Failure::from))
    };
    if let Err(failure) = result.await {
        execution.failures.push((execution.steps.len(), failure));
    }
    execution
}

impl Execution {
    /// Returns the steps up to the index `last`, without the earlier steps that failed.
    pub(super) fn script(&self, scenario: &[Expectation], last: usize) -> Script {
        let has_failed = |index| self.failures.iter().any(|(failed, _)| *failed == index);
        let indexes = (0..=last).filter(|index| *index == last || !has_failed(*index));
        Script {
            steps: indexes.filter_map(|index| Some(scenario.get(index)?.step.clone())).collect(),
        }
    }

    async fn run(
        &mut self,
        target: &Target,
        reference: &Reference,
        sandbox: &mut Sandbox,
        scenario: &[Expectation],
    ) -> Result<(), Failure> {
        if scenario.iter().any(|expectation| expectation.step.distributes_tables()) {
            let mut plain = reference.named_sandbox(sandbox.schema()).await?;
            let result = self.run_in_lockstep(target, sandbox, &mut plain, scenario).await;
            plain.remove().await?;
            result?;
        } else {
            for expectation in scenario {
                run_step(target, sandbox, expectation).await?;
                self.steps.push(expectation.clone());
            }
        }
        sandbox.roll_back().await?;
        target.compare(sandbox.schema()).await
    }

    /// Runs a scenario on the cluster and the plain server in lockstep. A refused write invalidates the recorded
    /// responses, so the plain server runs each statement again, and keeps its effects only if the cluster has accepted
    /// the statement.
    async fn run_in_lockstep(
        &mut self,
        target: &Target,
        sandbox: &mut Sandbox,
        plain: &mut Sandbox,
        scenario: &[Expectation],
    ) -> Result<(), Failure> {
        for recorded @ Expectation { step, .. } in scenario {
            let sql = match step {
                Step::Sql(sql) if !step.distributes_tables() => sql,
                Step::Sql(_) | Step::Compare | Step::Switchover => {
                    run_step(target, sandbox, recorded).await?;
                    self.steps.push(recorded.clone());
                    continue;
                }
            };
            let actual = send(target, sandbox, sql).await?;
            let expected = match actual.is_success() {
                true => plain.execute(sql).await?,
                false => plain.execute_and_abort(sql).await?,
            };
            if let Err(failure) = check(sql, &expected, &actual) {
                let has_same_state = !actual.is_success()
                    || step.is_read() && (expected.is_success() || !plain.in_transaction());
                match refusals::documented(&actual) {
                    Some(quotation) => self.refusals.push(quotation),
                    None if has_same_state && self.failures.len() + 1 < FAILURES_MAX => {
                        self.failures.push((self.steps.len(), failure));
                    }
                    None => return Err(failure),
                }
            }
            let kind = recorded.kind.clone().filter(|_| expected.sqlstate != IN_FAILED_TRANSACTION);
            self.skipped += usize::from(kind != recorded.kind);
            self.steps.push(Expectation { step: step.clone(), kind, outcome: expected });
        }
        Ok(())
    }
}

async fn run_step(
    target: &Target,
    sandbox: &mut Sandbox,
    expectation: &Expectation,
) -> Result<(), Failure> {
    match &expectation.step {
        Step::Sql(sql) => {
            check(sql, &expectation.outcome, &send(target, sandbox, sql).await?)?;
            if expectation.step.distributes_tables() && expectation.outcome.is_success() {
                target.await_placement().await?;
            }
            Ok(())
        }
        // Shrinking has removed a COMMIT. Both steps would wait for the scenario's own transaction.
        Step::Compare | Step::Switchover if sandbox.in_transaction() => Ok(()),
        Step::Compare => target.compare(sandbox.schema()).await,
        Step::Switchover => Ok(target.switch_over().await?),
    }
}

async fn send(target: &Target, sandbox: &mut Sandbox, sql: &str) -> anyhow::Result<Outcome> {
    if !sql.contains("index concurrently") {
        return sandbox.execute(sql).await;
    }
    // Peers build such an index in the background, and by design reject writes with 40001 until it is valid.
    let _deferred = target.defer_switchovers().await;
    let outcome = sandbox.execute(sql).await?;
    target.catch_up().await?;
    Ok(outcome)
}

fn check(sql: &str, expected: &Outcome, actual: &Outcome) -> Result<(), Failure> {
    let both = || format!("plain server: {}\ncluster: {}", describe(expected), describe(actual));
    let (symptom, detail) = if expected.sqlstate != actual.sqlstate {
        let (expected, actual) = (expected.sqlstate.clone(), actual.sqlstate.clone());
        (Symptom::Sqlstate { expected, actual }, both())
    } else if let Some(rows) =
        row_difference(("the plain server", &expected.rows), ("the cluster", &actual.rows))
    {
        (Symptom::Results, rows)
    } else if expected.counts != actual.counts || expected.columns != actual.columns {
        (Symptom::Results, both())
    } else {
        return Ok(());
    };
    Err(Failure { symptom, detail: format!("{sql:.2000}\n{detail}") })
}

fn describe(outcome: &Outcome) -> String {
    match outcome.is_success() {
        true => format!("row counts {:?}, columns {:?}", outcome.counts, outcome.columns),
        false => outcome.message.clone(),
    }
}
