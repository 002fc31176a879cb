//! Changes the registered address of the node on this host.
//!
//! The node's `agent.toml` determines its address: the agent announces that address to its peers, and registers it.
//! Every step can be repeated, so the next run completes an interrupted one.

use std::collections::BTreeSet;
use std::str::FromStr;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use synapsedb_cluster::os::pid_file::PidFile;
use synapsedb_cluster::postgres::Mode;
use synapsedb_cluster::runtime::wait::Timeout;
use synapsedb_cluster::tls;

use crate::client::agents::Agents;
use crate::client::health;
use crate::client::progress::Progress;
use crate::config::AgentConfig;
use crate::layout::{self, Cluster, Host, Node};
use crate::supervisor::ExitWatch;
use crate::{operations, supervisor};

/// An agent that has not run for this long is not being restarted.
const ABSENCE_MAX: Duration = Duration::from_secs(30);

/// A node and its new host name or IPv4 address, written as `ID=HOST`.
#[derive(Clone, Debug)]
pub struct NewAddress {
    node: u16,
    host: String,
}

impl FromStr for NewAddress {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        let parsed =
            text.split_once('=').map(|(node, host)| (node.parse::<u16>(), host.parse::<Host>()));
        match parsed {
            Some((Ok(node), Ok(Host { agent, server: None }))) if agent != "0.0.0.0" => {
                Ok(Self { node, host: agent })
            }
            _ => bail!(
                "expected a node ID and a host name or IPv4 address, such as 2=db2.example.com"
            ),
        }
    }
}

/// Gives the node on this host its new address, and records those of other nodes that have moved at the same time.
/// Returns the message for the operator.
///
/// # Errors
/// The addresses are invalid or the certificate cannot be reissued, and nothing was changed; or the agent does not
/// start, or the address was not registered in time.
pub fn run(
    cluster: &Cluster,
    addresses: &[NewAddress],
    timeout: Timeout,
    progress: &mut dyn Progress,
) -> Result<String> {
    let known = omit_later_members(cluster, addresses, progress);
    let (cluster, node) = plan(cluster, &known).context("no address was changed")?;
    let (id, host) = (node.id, node.host_name());
    let _lock = PidFile::acquire(&cluster.data.join(operations::LOCK_FILE))
        .context("no address was changed, because another operation is in progress")?;
    let config = AgentConfig::of_node(&cluster.node_dir(id))?;
    layout::check_listen_addresses(&cluster, id).context("no address was changed")?;
    tls::add_host(&config.tls, &config.ca_dir(), host)?;
    layout::write_members(&cluster, id)?;
    layout::save(&cluster)?;
    if supervisor::running_agent(&cluster, &node).is_none() {
        return Ok(format!(
            "Node {id} registers the address {host} when it starts (`synapsedb up`)."
        ));
    }
    let server = AgentConfig::of_node(&cluster.node_dir(id))?.postgres;
    if server.mode == Mode::Managed && server.listen != config.postgres.listen {
        progress.warn(&format!(
            "postgres.listen has changed, which takes effect when PostgreSQL restarts; run `synapsedb update run \
             --node {id}`"
        ));
    }
    progress.report(&format!("Restarting the agent of node {id}"));
    operations::replace_agent(&cluster, &node)?;
    // There may be no majority until the command has also run on the other hosts.
    let moves_alone = addresses.len() == 1;
    await_agent(&cluster, &node, timeout, progress, |agents| {
        if !moves_alone {
            return health::runs(&node).then_some(()).context("the agent does not respond");
        }
        let state = agents.state_now().context("no agent has a Raft leader")?;
        let registered =
            state.members.get(&id).and_then(|member| member.addresses.http.rsplit_once(':'));
        ensure!(
            registered.is_some_and(|(name, _)| name == host),
            "the previous address is still registered"
        );
        health::ready(&node)
    })?;
    Ok(if moves_alone {
        format!("Node {id} is registered at {host}.")
    } else {
        format!(
            "Node {id} now uses {host}. Run the same command on the other hosts that have moved."
        )
    })
}

/// Waits until `check` succeeds, unless the restarted agent keeps exiting or is not started again.
fn await_agent(
    cluster: &Cluster,
    node: &Node,
    timeout: Timeout,
    progress: &mut dyn Progress,
    check: impl Fn(&Agents<'_>) -> Result<()>,
) -> Result<()> {
    let (id, host) = (node.id, node.host_name());
    let (mut exits, mut seen_at, mut has_exited) =
        (ExitWatch::new(cluster, node), Instant::now(), false);
    let waited =
        Agents::new(cluster).wait(progress, "Registering the address", timeout, |agents| {
            let Err(why) = check(agents) else { return Ok(()) };
            if supervisor::running_agent(cluster, node).is_some() {
                seen_at = Instant::now();
            }
            has_exited = exits.keeps_exiting() || seen_at.elapsed() > ABSENCE_MAX;
            if has_exited { Ok(()) } else { Err(why) }
        });
    ensure!(
        !has_exited,
        "node {id} is configured for {host}, but its agent has exited. Correct the cause that the agent's log reports \
         (`synapsedb logs {id}`); the node registers the address when it starts"
    );
    waited.with_context(|| {
        format!(
            "node {id} is configured for {host}, but is not ready; it keeps trying. Check that the other nodes can \
             reach that address. If they have moved too, specify their addresses as well"
        )
    })
}

/// If all nodes have moved, this host cannot learn of the nodes that joined after its last command. Those nodes know
/// this one, and announce their addresses to it.
fn omit_later_members(
    cluster: &Cluster,
    addresses: &[NewAddress],
    progress: &mut dyn Progress,
) -> Vec<NewAddress> {
    let (known, unknown): (Vec<NewAddress>, Vec<NewAddress>) =
        addresses.iter().cloned().partition(|address| cluster.node(address.node).is_ok());
    if known.is_empty() || unknown.is_empty() || Agents::new(cluster).state_now().is_some() {
        return addresses.to_vec();
    }
    for NewAddress { node, .. } in unknown {
        progress.warn(&format!(
            "skipping node {node}, which this host does not know. If it is a member, it announces its address when \
             the command runs on its host"
        ));
    }
    known
}

/// Returns the cluster with the new addresses, and the node on this host.
fn plan(cluster: &Cluster, addresses: &[NewAddress]) -> Result<(Cluster, Node)> {
    ensure!(cluster.is_spread(), "the nodes of a single-host cluster always use 127.0.0.1");
    let (mut moved, mut named) = (cluster.clone(), BTreeSet::new());
    for address in addresses {
        let id = cluster.node(address.node)?.id;
        ensure!(named.insert(id), "node {id} is specified twice");
        if let Some(host) =
            moved.nodes.iter_mut().find(|node| node.id == id).and_then(|node| node.host.as_mut())
        {
            host.move_to(&address.host);
        }
    }
    let mut hosts = BTreeSet::new();
    for host in moved.hosts() {
        ensure!(
            hosts.insert(host.agent.clone()),
            "two nodes would have the address {}",
            host.agent
        );
    }
    let node = moved.here().into_iter().find(|node| named.contains(&node.id)).cloned().context(
        "no specified node has both its directory and its new address on this host; run the command on the node's \
         host, once that host has the address",
    )?;
    node.host.iter().try_for_each(|host| host.check_reachable(&moved.hosts()))?;
    Ok((moved, node))
}
