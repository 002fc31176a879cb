//! `synapsedb node join`: adds a node on this host to a running cluster.

use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context as _, Result};
use synapsedb_core::zone::Zone;
use synapsedb_ops::join::Join;
use synapsedb_ops::layout::{self, Cluster};

use super::Timeout;
use crate::cli::backup::StoreArguments;
use crate::cli::progress::Progress;
use crate::cli::{DataDir, print_line, status, up};

/// The arguments of `node join`.
#[derive(clap::Args)]
pub(in crate::cli) struct Arguments {
    #[command(flatten)]
    data: DataDir,
    /// Node to copy [default: the first ready node]
    #[arg(long, value_name = "N", conflicts_with = "from")]
    source: Option<u16>,
    /// Join a cluster on other hosts with a file from `node token`; - reads standard input
    #[arg(long, value_name = "FILE", conflicts_with = "source")]
    token: Option<PathBuf>,
    /// With --token: do not start the node, so that systemd or a container can run `synapsedb up`
    #[arg(long, requires = "token")]
    no_start: bool,
    /// Certificate that a CA has issued for the signing request of an earlier run
    #[arg(long, value_name = "FILE")]
    certificate: Option<PathBuf>,
    /// Zone of the new node
    #[arg(long, value_name = "NAME")]
    zone: Option<Zone>,
    /// Failover priority of the new node, 0 to 255; the highest is preferred [default: 100]
    #[arg(long, value_name = "N")]
    priority: Option<u8>,
    #[command(flatten)]
    stored: StoreArguments,
    #[command(flatten)]
    timeout: Timeout,
}

pub(super) fn run(arguments: &Arguments) -> Result<ExitCode> {
    let data = arguments.data.path()?;
    let labels = layout::LabelOptions {
        zones: arguments.zone.iter().cloned().collect(),
        priorities: arguments.priority.into_iter().collect(),
    };
    let join = Join {
        labels,
        certificate: arguments.certificate.clone(),
        store: arguments.stored.config()?,
        timeout: arguments.timeout.get(),
    };
    let token = arguments.token.as_deref().map(read).transpose()?;
    let start = (!arguments.no_start).then_some(|cluster: &Cluster| up::detach(cluster).map(drop));
    print_line(Progress::during("Contacting the cluster", |progress| match token {
        Some(token) => join.with_token(&layout::accept_token(&token, &data)?, start, progress),
        None => join.on_this_host(&arguments.data.cluster()?, arguments.source, progress),
    })?);
    if let Ok(cluster) = arguments.data.cluster() {
        status::warn_of_durability(&cluster);
    }
    Ok(ExitCode::SUCCESS)
}

fn read(token: &Path) -> Result<String> {
    let mut text = String::new();
    if token == Path::new("-") {
        std::io::stdin().read_to_string(&mut text).context("could not read standard input")?;
    } else {
        text = std::fs::read_to_string(token).with_context(|| {
            format!(
                "could not read {}; --token expects a file name, or - for standard input",
                token.display()
            )
        })?;
    }
    Ok(text)
}
