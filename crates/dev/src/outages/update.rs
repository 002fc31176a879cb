//! A rolling update of three hosts under load, followed by the loss and the replacement of the first host.

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, anyhow};
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use synapsedb_core::state::Level;

use super::load::Load;
use super::{NODES, RECOVERY_TIMEOUT, await_healthy};
use crate::machines::HostCluster;
use crate::try_eventually;

/// Runs the scenario, which requires four empty hosts.
pub(super) async fn run(
    hosts: &HostCluster,
    older: &Path,
    current: &Path,
    seed: u64,
) -> Result<()> {
    let current = current.canonicalize()?;
    hosts.set_round_trip(Duration::from_millis(2));
    NODES.into_iter().for_each(|host| hosts.install(host, older));
    hosts.create(3).await;
    let load = Load::start(hosts, &mut StdRng::seed_from_u64(seed)).await?;
    for host in NODES {
        hosts.install(host, &current);
        show(hosts, host, &["update", "run", "--node", &host.to_string()]).await;
        hosts.check_agent_is_current(host)?;
        load.await_commits(&NODES).await?;
        await_healthy(hosts, &NODES).await?;
        load.check(hosts, &NODES).await?;
    }
    let raised = try_eventually(RECOVERY_TIMEOUT, async || {
        let status = hosts.try_http(1, "/raft/status").await?;
        let level = &status["state"]["level"];
        (*level == Level::OWN.0).then_some(()).ok_or_else(|| level.to_string())
    });
    raised.await.map_err(|level| anyhow!("the protocol level was not raised: {level}"))?;
    println!("All nodes are updated, and have all acknowledged transfers.");

    show(hosts, 1, &["cert", "share"]).await;
    show(hosts, 1, &["backup", "now"]).await;
    hosts.power_off(&[1]);
    load.await_commits(&[2, 3]).await?;
    show(hosts, 2, &["node", "part", "1"]).await;
    println!("{}", hosts.join(4, 2, &[]).await);
    load.await_commits(&[2, 3]).await?;
    await_healthy(hosts, &[2, 3, 4]).await?;
    show(hosts, 4, &["status"]).await;
    load.finish(hosts, &[2, 3, 4]).await
}

async fn show(hosts: &HostCluster, host: u8, arguments: &[&str]) {
    println!("host {host}$ synapsedb {}", arguments.join(" "));
    println!("{}", hosts.run(host, arguments).await);
}
