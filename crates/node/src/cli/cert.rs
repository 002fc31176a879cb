//! `synapsedb cert`: manages the cluster CA and the node certificates.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result};
use synapsedb_cluster::tls::authority::{self, Authority};
use synapsedb_cluster::tls::signing_request;
use synapsedb_core::ids::NodeId;
use synapsedb_ops::certificates::{self, CertificatesBody, RotationProgress};
use synapsedb_ops::enrollment::tls_config;
use uuid::Uuid;

use super::progress::Progress;
use super::{DataDir, output, print_line};

/// The options of a command that waits for all members.
#[derive(clap::Args)]
pub(super) struct WaitOptions {
    #[command(flatten)]
    data: DataDir,
    /// Time to wait for the members at each step, in seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 120)]
    timeout: u64,
}

/// The subcommands of `cert`.
#[derive(clap::Subcommand)]
pub(super) enum Command {
    /// Show when the certificates expire, and which nodes have the CA key
    Status(output::Options),
    /// Copy the CA key from this host to all members
    Share(WaitOptions),
    /// Replace the CA and all node certificates; the old CA key is not needed
    Rotate {
        #[command(flatten)]
        options: WaitOptions,
        /// Complete a paused rotation, after the clients trust the new CA
        #[arg(long)]
        finish: bool,
    },
    /// Print a node certificate for the signing request of `node join`
    Sign {
        /// Directory that contains ca.crt and ca.key
        #[arg(long, value_name = "DIR")]
        ca: PathBuf,
        /// Signing request (PEM)
        request: PathBuf,
        /// Validity of the certificate, in days
        #[arg(long, value_name = "DAYS", default_value_t = 365)]
        #[arg(value_parser = clap::value_parser!(u32).range(1..=36_500))]
        days: u32,
    },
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
        Command::Status(options) => {
            options.print(&certificates::status(&options.data.cluster()?)?, status_table)?
        }
        Command::Share(WaitOptions { data, timeout }) => {
            let cluster = data.cluster()?;
            Progress::during("Sharing the CA key", |progress| {
                certificates::share(&cluster, Duration::from_secs(*timeout), progress)
            })?;
            print_line(
                "All members have the CA key. Each can add nodes and renew its certificate.",
            );
        }
        Command::Rotate { options, finish } => {
            let goal = if *finish {
                RotationProgress::Finished
            } else {
                RotationProgress::AwaitingClients
            };
            return rotate(options, goal);
        }
        Command::Sign { ca, request, days } => {
            print_line(signing_request::sign(&Authority::read(ca)?, request, *days)?.trim_end());
        }
        Command::Ca { out, name, cluster_id } => {
            let cluster_id = cluster_id.unwrap_or_else(Uuid::new_v4);
            authority::check_unused(out)
                .and_then(|()| authority::create_ca(out, name, cluster_id))
                .context("could not create the certificate authority")?;
            print_line(format_args!(
                "{}: the certificate authority of cluster {cluster_id}",
                out.display()
            ));
        }
        Command::Issue { ca, out, cluster_id, node, hosts, days } => {
            authority::issue(ca, out, *cluster_id, *node, hosts, *days)
                .with_context(|| format!("could not issue the certificate of node {node}"))?;
            print_line(format_args!(
                "{}: the certificate of node {node}, for {days} days",
                out.display()
            ));
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn rotate(options: &WaitOptions, goal: RotationProgress) -> Result<ExitCode> {
    let cluster = options.data.cluster()?;
    let file = tls_config(&cluster, cluster.first_here()?.id).ca;
    let reached = Progress::during("Rotating the CA", |progress| {
        certificates::rotate(&cluster, goal, Duration::from_secs(options.timeout), progress)
    })?;
    let file = file.display();
    print_line(match reached {
        RotationProgress::AwaitingClients => format!(
            "All members trust both the old and the new CA. Copy {file} to every client that verifies node \
             certificates, then run `synapsedb cert rotate --finish`."
        ),
        RotationProgress::Finished => format!(
            "The CA has been rotated, and all members have its key. Copy {file} to the clients, so that they no \
             longer trust the old CA."
        ),
    });
    let is_incomplete = goal == RotationProgress::Finished && reached != goal;
    Ok(if is_incomplete { ExitCode::from(super::FAILURE) } else { ExitCode::SUCCESS })
}

fn status_table(body: &CertificatesBody) -> String {
    let (mut rows, mut notes) = (Vec::new(), Vec::new());
    for (node, status) in &body.nodes {
        let key = match (status.has_ca_key(), status.shares_key) {
            (true, true) => "shared",
            (true, false) => "not shared",
            (false, _) if status.is_external => "external",
            (false, _) => "missing",
        };
        rows.push(vec![
            node.to_string(),
            format!("{} days", status.days_left),
            format!("{:.16}", status.ca),
            format!("{} days", status.ca_days_left),
            key.to_owned(),
        ]);
        notes.extend(status.error.iter().map(|error| format!("\nNode {node}: {error}")));
    }
    notes.extend(body.unreachable.iter().map(|(node, error)| format!("\nNode {node}: {error}")));
    if let Some(rotation) = &body.rotation {
        notes.push(format!(
            "\nThe rotation to CA {:.16} is unfinished; `synapsedb cert rotate --finish` completes it.",
            rotation.fingerprint
        ));
    }
    output::table(["NODE", "EXPIRES IN", "CA", "CA EXPIRES IN", "CA KEY"], rows) + &notes.concat()
}
