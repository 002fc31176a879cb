//! The tickets of local backends. Each is a socket that serves only its backend.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use synapsedb_cluster::shard_service::TicketRequest;
use tokio::sync::watch;
use tokio::time::sleep;
use uuid::Uuid;

use super::backend::Backend;
use super::export::{self, Output};
use super::link::Pool;
use super::socket::Socket;
use super::sources::Sources;
use super::trial;
use crate::agent::Agent;

/// Takes the ID of a ticket and an [`Action`].
pub(crate) const SERVICE: &str = "shards.ticket";
/// How often an unused ticket checks that its transaction is still open, in case its router has failed.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// How often a ticket that holds commits checks whether its backend waits without having read other nodes.
const HOLD_CHECK_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Serialize, Deserialize)]
pub(crate) enum Action {
    Open(TicketRequest),
    ReleaseCommits,
    Close,
}

pub(crate) struct Tickets {
    pool: Arc<Pool>,
    data_dir: Option<PathBuf>,
    /// A message releases the commits, and dropping the sender closes the ticket.
    open: Mutex<BTreeMap<Uuid, watch::Sender<()>>>,
}

impl Tickets {
    pub(crate) fn serve(agent: &Arc<Agent>, data_dir: Option<PathBuf>) -> Arc<Self> {
        let tickets = Arc::new(Self { pool: Pool::new(agent), data_dir, open: Mutex::default() });
        agent.cluster.peers.serve_json(SERVICE, &tickets, async |tickets, _, (id, action)| {
            tickets.execute(id, action).await.map_err(|error| format!("{error:#}"))
        });
        tickets
    }

    pub(crate) async fn execute(self: Arc<Self>, id: Uuid, action: Action) -> Result<()> {
        match action {
            Action::Open(request) => {
                let listener = Socket::bind(id, self.data_dir.as_deref())?;
                let mut sources = Sources::open(self.pool.clone(), request).await?;
                let (sender, signals) = watch::channel(());
                self.open.lock().insert(id, sender);
                tokio::spawn(async move {
                    if let Err(error) = self.run(listener, &mut sources, signals).await {
                        tracing::debug!("closing a ticket: {error:#}");
                    }
                    self.open.lock().remove(&id);
                    sources.close().await;
                });
            }
            Action::ReleaseCommits => {
                self.open.lock().get(&id).into_iter().for_each(|sender| sender.send_replace(()))
            }
            Action::Close => drop(self.open.lock().remove(&id)),
        }
        Ok(())
    }

    /// Reads the shards of other nodes for a backup.
    pub(crate) async fn export(&self, output: &Output) -> Result<()> {
        if self.pool.agent.is_sharded() {
            export::run(&self.pool, None, output).await
        } else {
            Ok(())
        }
    }

    /// Serves the trial runs of DDL, and archives the tables that it has converted. Never returns.
    pub(crate) async fn follow_ddl(&self) {
        tokio::join!(
            trial::run(&self.pool, self.data_dir.as_deref()),
            export::renew_archive(&self.pool)
        );
    }

    async fn run(
        &self,
        listener: Socket,
        sources: &mut Sources,
        mut signals: watch::Receiver<()>,
    ) -> Result<()> {
        let (opened, pid) = (Instant::now(), sources.request.pid.cast_signed());
        loop {
            tokio::select! {
                accepted = listener.accept(pid) => {
                    let (mut backend, request) = Backend::accept(accepted?).await?;
                    if request.pid == pid {
                        let result = sources.respond(&mut backend, request).await;
                        // A canceled statement does not wait for its response.
                        drop(backend.finish(result).await);
                    }
                }
                signal = signals.changed() => match signal {
                    Ok(()) => sources.release_commits().await,
                    Err(_) => return Ok(()),
                },
                () = sleep(HOLD_CHECK_INTERVAL), if sources.holds_commits() && opened.elapsed() < CHECK_INTERVAL => {
                    let client = self.pool.agent.replication.shared_sql().await?;
                    if !client.query_again(include_str!("../sql/has_snapshot.sql"), &[&pid]).await?.is_empty() {
                        sources.release_commits().await;
                    }
                }
                () = sleep(CHECK_INTERVAL) => {
                    let age = opened.elapsed().saturating_sub(CHECK_INTERVAL).as_secs_f64();
                    let client = self.pool.agent.replication.shared_sql().await?;
                    if client.query_again(include_str!("../sql/has_transaction.sql"), &[&pid, &age]).await?.is_empty() {
                        return Ok(());
                    }
                }
            }
        }
    }
}
