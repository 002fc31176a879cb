//! Runs one scenario on the cluster, and checks each response against the plain server's.

use super::failure::{Failure, Symptom, row_difference};
use super::reference::Expectation;
use super::sandbox::{Outcome, Sandbox};
use super::script::Step;
use super::target::Target;

/// How far a scenario ran.
pub(super) struct Execution {
    /// The number of steps that passed.
    pub(super) passed: usize,
    pub(super) failure: Option<Failure>,
}

/// Runs a scenario in new schemas up to its first failure, and drops the schemas.
pub(super) async fn execute(target: &Target, scenario: &[Expectation]) -> Execution {
    let mut passed = 0;
    let mut sandbox = match target.sandbox().await {
        Ok(sandbox) => sandbox,
        Err(error) => return Execution { passed, failure: Some(error.into()) },
    };
    let steps = async {
        for expectation in scenario {
            run_step(target, &mut sandbox, expectation).await?;
            passed += 1;
        }
        sandbox.roll_back().await?;
        target.compare(sandbox.schema()).await
    };
    let failure = steps.await.err();
    let removal = sandbox.remove().await;
    Execution { passed, failure: failure.or(removal.err().map(Failure::from)) }
}

async fn run_step(
    target: &Target,
    sandbox: &mut Sandbox,
    expectation: &Expectation,
) -> Result<(), Failure> {
    match &expectation.step {
        // Peers build such an index in the background, and by design reject writes with 40001 until it is valid.
        Step::Sql(sql) if sql.contains("index concurrently") => {
            let _deferred = target.defer_switchovers().await;
            check(sql, &expectation.outcome, &sandbox.execute(sql).await?)?;
            Ok(target.catch_up().await?)
        }
        Step::Sql(sql) => check(sql, &expectation.outcome, &sandbox.execute(sql).await?),
        // Shrinking has removed a COMMIT. Both steps would wait for the scenario's own transaction.
        Step::Compare | Step::Switchover if sandbox.in_transaction() => Ok(()),
        Step::Compare => target.compare(sandbox.schema()).await,
        Step::Switchover => Ok(target.switch_over().await?),
    }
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
    } else if expected.counts != actual.counts {
        (Symptom::Results, both())
    } else {
        return Ok(());
    };
    Err(Failure { symptom, detail: format!("{sql:.400}\n{detail}") })
}

fn describe(outcome: &Outcome) -> String {
    match outcome.is_success() {
        true => format!("row counts {:?}", outcome.counts),
        false => outcome.message.clone(),
    }
}
