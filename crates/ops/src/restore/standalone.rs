//! Extracts a backup as the data directory of a standalone server, which can run on any host.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use synapsedb_cluster::os::files::remove;
use synapsedb_cluster::postgres::{self, config_files};

use super::plan::Plan;
use super::{recovery, shards, unapplied};
use crate::client::progress::Progress;
use crate::config::AgentConfig;
use crate::workspace::Workspace;

/// The prefixes of the settings that refer to the source host or to its cluster.
const HOST_SETTINGS: [&str; 11] = [
    "cluster_name",
    "data_directory",
    "external_pid_file",
    "hba_file",
    "ident_file",
    "listen_addresses",
    "log_directory",
    "port",
    "ssl",
    "synchronous_standby_names",
    "unix_socket_",
];
/// The files that an attached server may keep outside its data directory, and their replacements.
const REQUIRED_FILES: [(&str, &str); 3] = [
    ("postgresql.conf", ""),
    ("pg_ident.conf", ""),
    ("pg_hba.conf", "local all all peer\nhost all all localhost scram-sha-256\n"),
];
/// The settings of an attached server may not be in the backup. Recovery needs room for its replication origins and
/// prepared transactions.
const ATTACHED_SETTINGS: [(&str, &str); 3] = [
    ("max_prepared_transactions", "2000"),
    ("max_replication_slots", "512"),
    ("track_commit_timestamp", "on"),
];
/// The files that a private server rewrites.
const GENERATED_FILES: [&str; 4] =
    ["postgresql.conf", "postgresql.auto.conf", "synapsedb.conf", "synapsedb_hba.conf"];

/// When an extracted server reaches the recovery target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Recovery {
    /// PostgreSQL replays the WAL when it starts.
    AtStartup,
    /// The target needs transactions that are not in the WAL, so a private server has recovered the directory.
    Complete,
}

/// Writes a data directory for the target of the plan.
///
/// # Errors
/// The directory is not empty, or the backup cannot be read, written or recovered. No files are left behind.
pub async fn extract(
    plan: &Plan,
    config: &AgentConfig,
    dir: &Path,
    progress: &mut dyn Progress,
) -> Result<Recovery> {
    ensure!(
        !dir.exists() || dir.read_dir()?.next().is_none(),
        "{} is not empty; nothing was changed",
        dir.display()
    );
    let bin_dir = config.postgres.bin_dir.as_deref();
    let recovery = if unapplied::may_exist(plan).await? || shards::may_be_missing(plan).await? {
        Recovery::Complete
    } else {
        Recovery::AtStartup
    };
    if recovery == Recovery::Complete {
        plan.check_host(bin_dir, dir, 1)?;
    }
    let extracted = async {
        plan.fetch(bin_dir, dir, |done, all| {
            progress.report(&format!("Extracted {done} of {all} parts"))
        })
        .await?;
        configure(plan, dir)
            .with_context(|| format!("could not write the configuration in {}", dir.display()))?;
        if recovery == Recovery::Complete {
            progress.report("Recovering to the target");
            recover(plan, config, dir, progress).await?;
        }
        Ok(recovery)
    };
    let extracted = extracted.await;
    if extracted.is_err() {
        for entry in dir.read_dir().into_iter().flatten().flatten() {
            // The first error is the one to report.
            let _ = remove(&entry.path());
        }
    }
    extracted
}

/// Recovers the directory in a private server, and then restores its configuration files.
async fn recover(
    plan: &Plan,
    config: &AgentConfig,
    dir: &Path,
    progress: &mut dyn Progress,
) -> Result<()> {
    let saved = GENERATED_FILES.map(|name| (dir.join(name), std::fs::read(dir.join(name)).ok()));
    let workspace = Workspace::inside(dir);
    let mut private = postgres::Config {
        data_dir: dir.to_owned(),
        log_file: workspace.path("server.log"),
        ..workspace.create(config)?
    };
    private.settings.remove("data_directory");
    private.tls.required = false;
    let recovered = async {
        let server = recovery::replay_fetched(plan, &private, progress).await?;
        shards::restore(plan, server.target(), None).await?;
        unapplied::apply(plan, config, &workspace, &private, |_| true, progress).await?;
        server.stop().await;
        anyhow::Ok(())
    };
    recovered.await.and(workspace.remove())?;
    for (file, contents) in saved {
        match contents {
            Some(contents) => std::fs::write(file, contents)?,
            None => remove(&file)?,
        }
    }
    Ok(())
}

fn configure(plan: &Plan, dir: &Path) -> Result<()> {
    std::fs::set_permissions(dir, std::fs::Permissions::from_mode(0o700))?;
    config_files::isolate(dir)?;
    for (name, text) in REQUIRED_FILES {
        if !dir.join(name).exists() {
            std::fs::write(dir.join(name), text)?;
        }
    }
    for file in ["postgresql.conf", "synapsedb.conf"].map(|name| dir.join(name)) {
        if file.exists() {
            std::fs::write(&file, config_files::disable(&std::fs::read(&file)?, &HOST_SETTINGS))?;
        }
    }
    let mut settings = plan.settings();
    if !dir.join("synapsedb.conf").exists() {
        settings.extend(ATTACHED_SETTINGS.map(|(name, value)| (name, value.to_owned())));
    }
    // A subscription would consume changes that are meant for the running cluster.
    settings.push(("max_logical_replication_workers", "0".to_owned()));
    let lines: Vec<_> =
        settings.iter().map(|(name, value)| format!("{name} = '{value}'\n")).collect();
    std::fs::write(dir.join("postgresql.auto.conf"), lines.concat())?;
    Ok(std::fs::write(dir.join("recovery.signal"), "")?)
}
