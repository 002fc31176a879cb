//! `synapsedb init`: creates the directory of a cluster without starting the cluster.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Result, bail};
use synapsedb_cluster::postgres::DEFAULT_PASSWORD;
use synapsedb_core::zone::Zone;
use synapsedb_ops::layout::{self, Cluster, Host, Options};

use super::DataDir;

/// The layout of a new cluster, shared by `init`, `up` and `restore`.
#[derive(clap::Args)]
pub(super) struct LayoutArguments {
    #[command(flatten)]
    pub(super) data: DataDir,
    /// Host at which the other nodes reach a node; specify once per node. HOST=SERVER:PORT attaches the node's agent to
    /// an existing server
    #[arg(long = "host", value_name = "HOST", conflicts_with_all = ["nodes", "port_base"])]
    pub(super) hosts: Vec<Host>,
    /// Number of nodes in a new cluster, 1 to 16 [default: 3]
    #[arg(long, value_name = "N")]
    pub(super) nodes: Option<u16>,
    /// Zone of the nodes: one name, or a comma-separated list with one name per node
    #[arg(long = "zone", value_name = "NAME", value_delimiter = ',')]
    zones: Vec<Zone>,
    /// Failover priority, 0 to 255; the highest is preferred. One value, or one per node [default: 100]
    #[arg(long = "priority", value_name = "N", value_delimiter = ',')]
    priorities: Vec<u8>,
    /// Number the ports of a new cluster from this base instead of using the default ports
    #[arg(long, value_name = "PORT")]
    port_base: Option<u16>,
    /// Give a new cluster a read/write splitting endpoint on this port
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1024..))]
    split_port: Option<u16>,
    /// Directory of the PostgreSQL binaries [default: the newest supported installation]
    #[arg(long, value_name = "DIR")]
    pub(super) bin_dir: Option<PathBuf>,
}

/// The size of a new cluster.
pub(super) const DEFAULT_NODES: u16 = 3;

/// The arguments of `init`.
#[derive(clap::Args)]
pub(super) struct Arguments {
    #[command(flatten)]
    options: LayoutArguments,
    /// Print the layout as JSON
    #[arg(long)]
    json: bool,
}

pub(super) fn run(arguments: &Arguments) -> Result<ExitCode> {
    let (cluster, _) = arguments.options.find_or_create()?;
    if arguments.json {
        super::print_line(serde_json::to_string_pretty(&cluster.to_json())?);
    } else {
        super::print_line(format_args!(
            "{}: {} nodes, cluster {}",
            cluster.data.display(),
            cluster.nodes.len(),
            cluster.cluster_id
        ));
    }
    Ok(ExitCode::SUCCESS)
}

/// Whether the agents will be configured for development and testing.
fn is_development() -> bool {
    std::env::var("SYNAPSEDB_NODE__DEVELOPMENT").is_ok_and(|value| value == "true")
}

impl LayoutArguments {
    /// Returns the cluster in the directory or creates one, and whether it was just created.
    pub(super) fn find_or_create(&self) -> Result<(Cluster, bool)> {
        let data = self.data.path()?;
        let found = layout::find(&data)?;
        let known = found.as_ref();
        let hosts = match known {
            Some(known) if self.hosts.is_empty() => known.hosts(),
            _ => self.hosts.clone(),
        };
        let password = super::password_from_environment()?;
        let is_default = password.as_deref().is_none_or(|password| password == DEFAULT_PASSWORD);
        if known.is_none() && !hosts.is_empty() && is_default && !is_development() {
            bail!(
                "cannot create a multi-host cluster: the nodes would be reachable over the network, and there is no \
                 password other than the default; nothing was created. Set POSTGRES_PASSWORD or \
                 POSTGRES_PASSWORD_FILE to a password other than \"{DEFAULT_PASSWORD}\""
            );
        }
        let bin_dir = self.bin_dir.as_deref().map(std::path::absolute).transpose()?;
        let options = Options {
            data,
            nodes: self
                .nodes
                .or_else(|| known?.nodes.len().try_into().ok())
                .or_else(|| hosts.len().try_into().ok().filter(|count| *count > 0))
                .unwrap_or(DEFAULT_NODES),
            hosts,
            port_base: self.port_base.or_else(|| known.and_then(|cluster| cluster.port_base)),
            split_port: self.split_port.or_else(|| known.and_then(|cluster| cluster.split_port)),
            bin_dir: bin_dir.or_else(|| known.and_then(|cluster| cluster.bin_dir.clone())),
            password,
        };
        let labels =
            layout::LabelOptions { zones: self.zones.clone(), priorities: self.priorities.clone() };
        if known.is_none() {
            labels.check(options.nodes.into())?;
        }
        let cluster = layout::init(&options)?;
        labels.write_all(&cluster)?;
        Ok((cluster, found.is_none()))
    }
}
