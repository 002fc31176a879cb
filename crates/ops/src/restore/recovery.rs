//! Fetches a backup and replays its WAL in a private server.

use std::path::Path;

use anyhow::{Context as _, Result};
use synapsedb_cluster::postgres::copy::{LoginRejected, PrivateServer};
use synapsedb_cluster::postgres::{self, OsUser, config_files, prepared};
use synapsedb_cluster::runtime::wait::Expired;
use synapsedb_pg::{client, quote};

use super::plan::Plan;
use crate::client::progress::Progress;

/// Fetches a backup into a server's data directory, and replays its WAL there. Afterwards, the agent's role has the
/// password of `server`.
///
/// # Errors
/// The store, the disk or PostgreSQL reports an error.
pub(crate) async fn replay(
    plan: &Plan,
    server: &postgres::Config,
    progress: &mut dyn Progress,
) -> Result<PrivateServer> {
    plan.check_host(server.bin_dir.as_deref(), &server.data_dir, 1)?;
    let on_progress = |done, all| progress.report(&fetch_progress(done, all));
    plan.fetch(server.bin_dir.as_deref(), &server.data_dir, on_progress).await?;
    config_files::isolate(&server.data_dir)?;
    let replayed = replay_fetched(plan, server, progress).await?;
    set_agent_password(&replayed).await?;
    Ok(replayed)
}

/// Replays the WAL in a data directory that [`Plan::fetch`] has written.
pub(super) async fn replay_fetched(
    plan: &Plan,
    server: &postgres::Config,
    progress: &mut dyn Progress,
) -> Result<PrivateServer> {
    let dir = &server.data_dir;
    // The source agent's settings do not apply to this node, and would make the first commit wait for other nodes.
    std::fs::write(dir.join("postgresql.auto.conf"), "")?;
    std::fs::write(dir.join("recovery.signal"), "")?;
    if let Some(user) = OsUser::for_server(&server.os_user)? {
        own_all(&user, dir)?;
    }
    let mut replaying = server.clone();
    let recovery = plan.settings().into_iter().map(|(name, value)| (name.to_owned(), value));
    replaying.settings.extend(recovery);
    let report = |text: &str| progress.report(&format!("Replaying the WAL: {text}"));
    let replayed = PrivateServer::start_trusting(replaying, report).await.map_err(|error| {
        let hint = if error.is::<LoginRejected>() {
            "its cluster had another agent role or main database (`backup extract` takes them as --agent-role and \
             --main-database)"
        } else if error.is::<Expired>() {
            "check the disk"
        } else {
            "if the server reports that the recovery target was not reached, the archived WAL ends before the target"
        };
        error.context(format!("could not recover the backup; {hint}"))
    })?;
    // Prepared transactions' locks would block a dump or a restore test. A global transaction that had committed by
    // the recovery target is applied from the archive of received transactions.
    prepared::roll_back_all(replayed.target()).await?;
    Ok(replayed)
}

/// Describes the progress of [`replay`].
fn fetch_progress(done: usize, all: usize) -> String {
    match done * 10 / all.max(1) * 10 {
        100 => "Replaying the WAL".to_owned(),
        percent => format!("Fetching the backup: {percent} %"),
    }
}

/// Gives the agent's role on a copy the password of this node.
pub(crate) async fn set_agent_password(server: &PrivateServer) -> Result<()> {
    let (target, role) = (server.target(), &server.target().user);
    let client = client::connect(&target.named("synapsedb restore")).await?;
    let password = target.password.as_deref().context("the agent's role has no password")?;
    let sql = format!("alter role {} password {}", quote::ident(role), quote::literal(password));
    client.batch_execute(&sql).await.context("could not set the password of the agent's role")
}

fn own_all(user: &OsUser, path: &Path) -> Result<()> {
    user.own(path)?;
    if path.symlink_metadata()?.is_dir() {
        for entry in std::fs::read_dir(path)? {
            own_all(user, &entry?.path())?;
        }
    }
    Ok(())
}
