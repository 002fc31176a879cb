//! Runs a scenario between the steps of a rolling update.
//!
//! The older release has defects of its own. The scenario is therefore reduced to a script that passes on that release,
//! and every difference in a cluster of mixed versions is a failure.

use std::path::Path;

use anyhow::{Result, bail, ensure};

use super::campaign::Campaign;
use super::generator::{Grammar, generate};
use super::harness::{Deployment, Harness};
use super::script::{Script, Step};
use crate::update::RollingUpdate;

const REDUCTIONS_MAX: usize = 8;
/// After this many runs, the steps that follow a fatal difference are omitted too.
const COMPLETE_RUNS: usize = 3;

/// Starts the cluster and updates all its nodes.
pub(super) async fn run(
    update: &RollingUpdate,
    campaign: &Campaign,
    grammar: &Grammar,
    bin_dir: &Path,
) -> Result<()> {
    let cluster = &update.cluster;
    let last = u16::try_from(cluster.nodes().len())?;
    ensure!(last >= 3, "--update-from needs at least three nodes");
    cluster.separate_write_endpoints();
    cluster.start().await;
    let connect = || Harness::start(Deployment::Running(cluster.data().to_owned()), bin_dir);
    let script = passing_script(&mut connect().await?, grammar, campaign.seed).await?;
    // The script uses the router of node 1, first in the older version and then in the current one.
    for number in [2, 1].into_iter().chain(3..last) {
        update.update_node(number).await?;
        let mut harness = connect().await?;
        if let Some(failure) = harness.replay(&script).await? {
            let name = format!("seed-{}-after-node-{number}", campaign.seed);
            campaign.report_failure(&mut harness, &name, script, failure).await?;
            bail!("found a difference after the update of node {number}");
        }
    }
    update.update_node(last).await?;
    update.await_completion().await;
    Ok(())
}

async fn passing_script(harness: &mut Harness, grammar: &Grammar, seed: u64) -> Result<Script> {
    let mut scenario = generate(grammar, harness.reference(), seed).await?;
    let total = scenario.len();
    let is_sharded = scenario.iter().any(|expectation| expectation.step.distributes_tables());
    for run in 0..REDUCTIONS_MAX {
        let batch = harness.run_batch(std::slice::from_ref(&scenario)).await?;
        let execution = &batch.executions[0];
        if run >= COMPLETE_RUNS {
            scenario.truncate(execution.steps.len());
        }
        let script = execution.script(&scenario, scenario.len());
        let Some(failure) = execution.failures.last().map(|it| &it.1).or(batch.failure.as_ref())
        else {
            println!("the older release passes {} of {total} steps", script.steps.len());
            return Ok(script);
        };
        println!("the older release fails {} steps; the last: {failure}", execution.failures.len());
        if is_sharded && !script.steps.iter().any(Step::distributes_tables) {
            break;
        }
        scenario = harness.reference().record(&script).await?;
    }
    bail!(
        "could not reduce seed {seed} to a script that the older release passes; try another seed"
    )
}
