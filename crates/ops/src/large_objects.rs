//! Enables or disables the replication of large objects on all nodes.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use synapsedb_core::ids::NodeId;
use synapsedb_large_objects::api::{LargeObjectRequest, LargeObjectStep as Step, PATH};

use crate::client::api;
use crate::client::progress::Progress;
use crate::layout::{Cluster, Node};

/// The limit for reading, publishing or applying one batch, which contains at least one complete object.
const BATCH_TIMEOUT: Duration = Duration::from_secs(3600);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// An OID that identifies different contents on two nodes.
pub struct Clash {
    /// The OID.
    pub oid: u32,
    /// The node whose object takes precedence.
    pub kept: NodeId,
    /// The node whose object would be overwritten.
    pub overwritten: NodeId,
}

/// The nodes of a cluster in order of precedence, and one of its databases.
pub struct Rollout<'c> {
    nodes: Vec<&'c Node>,
    database: Option<String>,
}

impl<'c> Rollout<'c> {
    /// Gives precedence to the `authoritative` node, and then to lower node IDs.
    ///
    /// # Errors
    /// A node is down or runs an earlier release, or the database is not replicated.
    pub fn new(
        cluster: &'c Cluster,
        database: Option<String>,
        authoritative: Option<u16>,
    ) -> Result<Self> {
        let first =
            authoritative.map(|number| cluster.node(number)).transpose()?.map(|node| node.id);
        let mut rollout = Self { nodes: cluster.nodes.iter().collect(), database };
        rollout.nodes.sort_by_key(|node| (Some(node.id) != first, node.id));
        for node in &rollout.nodes {
            rollout.step::<bool>(node, Step::IsEnabled, true).context(
                "nothing was changed, because the database must be available on all nodes, with up-to-date agents",
            )?;
        }
        Ok(rollout)
    }

    /// Finds the objects that [`Rollout::enable`] would overwrite with other contents.
    ///
    /// # Errors
    /// A node does not respond.
    pub fn clashes(&self, progress: &mut dyn Progress) -> Result<Vec<Clash>> {
        let mut clashes = Vec::new();
        for (place, node) in self.nodes.iter().enumerate().skip(1) {
            let (mut after, mut count) = (0, 0);
            loop {
                progress.report(&format!("Compared {count} large objects of node {}", node.id));
                let digests: Vec<(u32, String)> = self.step(node, Step::Digests, after)?;
                let Some((last, _)) = digests.last() else { break };
                (after, count) = (*last, count + digests.len());
                let mut winners = BTreeMap::new();
                for other in &self.nodes[..place] {
                    for (oid, is_equal) in
                        self.step::<Vec<(u32, bool)>>(other, Step::Compare, &digests)?
                    {
                        let clash = Clash { oid, kept: other.id, overwritten: node.id };
                        winners.entry(oid).or_insert((!is_equal).then_some(clash));
                    }
                }
                clashes.extend(winners.into_values().flatten());
            }
        }
        Ok(clashes)
    }

    /// Installs the wrappers, and copies every object to all nodes.
    ///
    /// # Errors
    /// A step has failed. Another call continues the work.
    pub fn enable(&self, progress: &mut dyn Progress) -> Result<()> {
        self.switch(true, progress)?;
        for node in &self.nodes {
            let mut next = Some(0_u32);
            while let Some(after) = next {
                progress.report(&format!(
                    "Copying the large objects of node {} after OID {after}",
                    node.id
                ));
                next = self.step(node, Step::Publish, after)?;
                // Waiting after each batch also limits the replication lag.
                self.wait_until_applied(node)?;
            }
        }
        Ok(())
    }

    /// Removes the wrappers. Every node keeps its objects.
    ///
    /// # Errors
    /// A step has failed. Another call continues the work.
    pub fn disable(&self, progress: &mut dyn Progress) -> Result<()> {
        self.switch(false, progress)
    }

    fn switch(&self, is_enabled: bool, progress: &mut dyn Progress) -> Result<()> {
        progress.report("Waiting for replication, and for transactions that use large objects");
        self.nodes.iter().try_for_each(|node| self.wait_until_applied(node))?;
        let first = self.nodes.first().context("the cluster has no nodes")?;
        self.step::<()>(first, Step::Switch, is_enabled)?;
        self.wait_until_applied(first)?;
        for node in &self.nodes {
            let has_switched: bool = self.step(node, Step::IsEnabled, is_enabled)?;
            ensure!(
                has_switched,
                "node {} could not apply the change; see `synapsedb repl quarantine`",
                node.id
            );
        }
        Ok(())
    }

    fn wait_until_applied(&self, origin: &Node) -> Result<()> {
        let (mark, started): (Value, _) =
            (self.step(origin, Step::Mark, origin.id)?, Instant::now());
        for node in &self.nodes {
            while !self.step::<bool>(node, Step::HasMark, &mark)? {
                ensure!(
                    started.elapsed() < BATCH_TIMEOUT,
                    "node {} does not catch up with node {}",
                    node.id,
                    origin.id
                );
                std::thread::sleep(POLL_INTERVAL);
            }
        }
        Ok(())
    }

    fn step<T: DeserializeOwned>(
        &self,
        node: &Node,
        step: Step,
        argument: impl Serialize,
    ) -> Result<T> {
        let argument = serde_json::to_value(argument)?;
        let request = serde_json::to_value(LargeObjectRequest {
            database: self.database.clone(),
            step,
            argument,
        })?;
        let timeout = if matches!(step, Step::Digests | Step::Compare | Step::Publish) {
            BATCH_TIMEOUT
        } else {
            api::LONG
        };
        Ok(serde_json::from_value(api::post_within(node, PATH, &request, timeout)?)?)
    }
}
