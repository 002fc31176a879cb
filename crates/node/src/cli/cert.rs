//! `synapsedb cert`: creates the cluster CA and issues node certificates.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context as _, Result};
use synapsedb_cluster::tls::authority;
use synapsedb_core::ids::NodeId;
use uuid::Uuid;

/// What to make.
#[derive(clap::Subcommand)]
pub(super) enum Command {
    /// Create the certificate authority (CA) of a cluster
    Ca {
        /// Directory in which to write ca.crt and ca.key
        #[arg(long, value_name = "DIR")]
        out: PathBuf,
        /// Cluster name
        #[arg(long, default_value = "synapsedb")]
        name: String,
        /// Cluster UUID [default: generate and print a new one]
        #[arg(long, value_name = "UUID")]
        cluster_id: Option<Uuid>,
    },
    /// Issue a node certificate
    Issue {
        /// Directory that contains ca.crt and ca.key
        #[arg(long, value_name = "DIR")]
        ca: PathBuf,
        /// Directory in which to write node.crt and node.key
        #[arg(long, value_name = "DIR")]
        out: PathBuf,
        /// Cluster UUID
        #[arg(long, value_name = "UUID")]
        cluster_id: Uuid,
        /// Node ID
        #[arg(long, value_name = "N")]
        node: NodeId,
        /// Host name or address at which clients reach the node; can be repeated
        #[arg(long = "host", value_name = "HOST")]
        hosts: Vec<String>,
        /// Validity of the certificate, in days
        #[arg(long, value_name = "DAYS", default_value_t = 365)]
        #[arg(value_parser = clap::value_parser!(u32).range(1..=36_500))]
        days: u32,
    },
}

pub(super) fn run(command: &Command) -> Result<ExitCode> {
    match command {
        Command::Ca { out, name, cluster_id } => {
            let cluster_id = cluster_id.unwrap_or_else(Uuid::new_v4);
            authority::create_ca(out, name, cluster_id)
                .context("could not create the certificate authority")?;
            super::print_line(format_args!(
                "{}: the certificate authority of cluster {cluster_id}",
                out.display()
            ));
        }
        Command::Issue { ca, out, cluster_id, node, hosts, days } => {
            authority::issue(ca, out, *cluster_id, *node, hosts, *days)
                .with_context(|| format!("could not issue the certificate of node {node}"))?;
            super::print_line(format_args!(
                "{}: the certificate of node {node}, for {days} days",
                out.display()
            ));
        }
    }
    Ok(ExitCode::SUCCESS)
}
