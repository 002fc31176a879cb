//! `synapsedb restore`: restores a cluster to a backup or a point in time, or creates a cluster from a backup.

use std::process::ExitCode;

use anyhow::{Context as _, Result, ensure};
use synapsedb_ops::client::agents::{Agents, load_cluster};
use synapsedb_ops::layout::{self, Cluster};
use synapsedb_ops::operations::launch::{self, Launched};
use synapsedb_ops::operations::local_restore::{self, CheckedRestore};
use synapsedb_ops::restore::Plan;
use synapsedb_ops::{operations, supervisor};

use super::backup::{StoreArguments, size};
use super::progress::Progress;
use super::{down, init, job, output, print_line, sample, up};

/// The arguments of `restore`.
#[derive(clap::Args)]
pub(super) struct Arguments {
    /// Recovery target: a backup, a restore point, a point in time (2025-05-17T08:00:00Z, or 10m for ten minutes ago),
    /// or `latest` for the end of the archive
    what: String,
    #[command(flatten)]
    options: init::LayoutArguments,
    #[command(flatten)]
    store: StoreArguments,
    /// Show what would be done and check that the backup and WAL exist, without changing anything
    #[arg(long)]
    plan: bool,
    /// Do not prompt for confirmation
    #[arg(long)]
    yes: bool,
}

pub(super) fn run(arguments: &Arguments) -> Result<ExitCode> {
    let (data, from) = (arguments.options.data.path()?, arguments.store.config()?);
    let mut known = layout::find(&data)?.map(|_| load_cluster(&data)).transpose()?;
    let runtime = super::runtime()?;
    let checked = Progress::during("Checking the backup and the WAL", |_| {
        if let Some(cluster) = &mut known {
            Agents::new(cluster).archive_now();
            local_restore::learn_members(cluster);
        }
        let checked =
            runtime.block_on(CheckedRestore::new(from, &arguments.what, known.as_ref()))?;
        match &known {
            Some(cluster) => runtime.block_on(checked.check_host(cluster))?,
            None => {
                let options = &arguments.options;
                let copies = if options.hosts.is_empty() {
                    options.nodes.unwrap_or(init::DEFAULT_NODES)
                } else {
                    1
                };
                checked.plan.check_host(options.bin_dir.as_deref(), &data, copies.into())?;
            }
        }
        anyhow::Ok(checked)
    })?;
    print_line(describe(&checked.plan, known.as_ref()));
    if checked.is_started {
        print_line(
            "Another host has started this restore; this host uses the same recovery target.",
        );
    }
    if arguments.plan {
        print_line("The backup and the required WAL are available. Nothing was changed.");
        return Ok(ExitCode::SUCCESS);
    }
    let Some(cluster) = known else { return create(arguments, &checked) };
    if !arguments.yes {
        output::confirm("Discard the current data of all nodes?")?;
    }
    let has_agent = |node| supervisor::running_agent(&cluster, node).is_some();
    let was_running =
        supervisor::running(&cluster).is_some() || cluster.here().into_iter().all(has_agent);
    let launched = Progress::during("Starting the restore", |progress| {
        launch::restore(&cluster, &checked, progress)
    })?;
    let is_local = matches!(launched, Launched::Done(_));
    job::complete(&cluster, launched)?;
    sample::leave_out(&cluster)?;
    match (is_local, was_running) {
        (true, true) if !cluster.is_spread() => return await_start(&cluster, false),
        (true, false) => print_line("`synapsedb up` starts the cluster."),
        _ => {}
    }
    Ok(ExitCode::SUCCESS)
}

fn create(arguments: &Arguments, checked: &CheckedRestore) -> Result<ExitCode> {
    ensure!(
        arguments.options.hosts.len() <= 1,
        "cannot restore into a new cluster on several hosts. Nothing was created. Specify one --host, then join the \
         other hosts (synapsedb node token)"
    );
    let (cluster, _) = arguments.options.find_or_create()?;
    sample::leave_out(&cluster)?;
    match Progress::during("Starting the restore", |progress| checked.fill_new(&cluster, progress))
    {
        Ok(message) => print_line(message),
        Err(error) => {
            return down::destroy(&cluster).and(Err(error.context("no cluster was created")));
        }
    }
    await_start(&cluster, true)
}

fn await_start(cluster: &Cluster, must_start: bool) -> Result<ExitCode> {
    let code = up::again(cluster, must_start)?;
    print_line(operations::start_backup(
        cluster.here().first().context("the cluster has no nodes")?,
    ));
    Ok(code)
}

fn describe(plan: &Plan, known: Option<&Cluster>) -> String {
    // The nodes of one host share its disk.
    let nodes = known.map_or(1, |known| known.here().len().max(1)) as u64;
    let lost = match known {
        Some(_) => format!("Transactions committed after {} will be lost.\n", plan.target_time()),
        None => String::new(),
    };
    format!(
        "Backup {} of node {} and {} archived WAL files recover to {}.\n{lost}Each node reads {} and needs {} of \
         additional disk space.\nThe restore takes roughly {}, based on the duration of the backup.",
        plan.record.id,
        plan.record.copy.node,
        plan.pieces.len(),
        plan.target_time(),
        size(plan.stored_bytes()),
        size(plan.bytes()),
        indicatif::HumanDuration(std::time::Duration::from_secs(plan.seconds() * nodes))
    )
}
