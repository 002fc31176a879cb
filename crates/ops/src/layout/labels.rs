//! Writes the zones and priorities that a command specifies into the nodes' `agent.toml`.

use anyhow::{Context as _, Result, ensure};
use synapsedb_cluster::os::files::rewrite_atomic;
use synapsedb_cluster::os::pid_file;
use synapsedb_core::ids::NodeId;
use synapsedb_core::zone::Zone;
use toml_edit::{DocumentMut, value};

use super::Cluster;

/// The zones and priorities of a command. Each list is empty, has one value for all nodes, or has one value per node.
#[derive(Clone, Debug, Default)]
pub struct LabelOptions {
    /// The values of `node.zone`.
    pub zones: Vec<Zone>,
    /// The values of `node.priority`.
    pub priorities: Vec<u8>,
}

impl LabelOptions {
    /// Checks the lists against the number of nodes.
    ///
    /// # Errors
    /// A list has the wrong length.
    pub fn check(&self, nodes: usize) -> Result<()> {
        for (option, count) in [("--zone", self.zones.len()), ("--priority", self.priorities.len())]
        {
            ensure!(
                count <= 1 || count == nodes,
                "{option} has {count} values for {nodes} node(s). Nothing was changed. Specify one value, or one per \
                 node"
            );
        }
        Ok(())
    }

    /// Configures the nodes whose directories are on this host.
    ///
    /// # Errors
    /// As [`Self::write`].
    pub fn write_all(&self, cluster: &Cluster) -> Result<()> {
        let mut nodes: Vec<NodeId> = cluster.nodes.iter().map(|node| node.id).collect();
        nodes.retain(|node| cluster.node_dir(*node).is_dir());
        self.write(cluster, &nodes)
    }

    /// Configures the given nodes.
    ///
    /// # Errors
    /// A list has the wrong length, a running node has other values, or a file cannot be read or written.
    pub fn write(&self, cluster: &Cluster, nodes: &[NodeId]) -> Result<()> {
        if self.zones.is_empty() && self.priorities.is_empty() {
            return Ok(());
        }
        self.check(nodes.len())?;
        let mut changes = Vec::new();
        for (index, node) in nodes.iter().enumerate() {
            let path = cluster.node_dir(*node).join("agent.toml");
            let unreadable = || format!("could not read {}", path.display());
            let before = std::fs::read_to_string(&path).with_context(unreadable)?;
            let after = self.edited(&before, index).with_context(unreadable)?;
            if after.parse::<toml::Table>()? != before.parse::<toml::Table>()? {
                ensure!(
                    pid_file::holder(&path.with_file_name("agent.pid")).is_none(),
                    "cannot apply --zone or --priority: node {node} is running. Nothing was changed. Use `synapsedb \
                     config set node.zone ZONE --node {node}`, or likewise for node.priority"
                );
                changes.push((path, after));
            }
        }
        changes.iter().try_for_each(|(path, text)| rewrite_atomic(path, text.as_bytes()))
    }

    fn edited(&self, text: &str, index: usize) -> Result<String> {
        let mut document: DocumentMut = text.parse()?;
        let section = document.get_mut("node").and_then(toml_edit::Item::as_table_like_mut);
        let section = section.context("there is no section [node]")?;
        if let Some(zone) = self.zones.get(index).or(self.zones.first()) {
            section.insert("zone", value(zone.to_string()));
        }
        if let Some(priority) = self.priorities.get(index).or(self.priorities.first()) {
            section.insert("priority", value(i64::from(*priority)));
        }
        Ok(document.to_string())
    }
}
