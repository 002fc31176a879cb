//! The history checker with fixed seeds: every response about a commit is true during overlapping faults.

use clap::Parser as _;
use synapsedb_dev::history::{self, Options};

async fn check(arguments: &str) {
    let options = Options::parse_from(["history"].into_iter().chain(arguments.split(' ')));
    history::run(crate::binary(), options).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn responses_are_true_when_the_primary_fails_during_commits() {
    check("--seed 2 --transactions 1000 --faults 7 --kinds stall-wal,freeze-server,kill-backend")
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn responses_are_true_during_full_pools_switchovers_and_agent_failures() {
    check("--seed 1 --transactions 1000 --faults 6 --kinds full-pool,switchover,kill-agent,freeze-node").await;
}
