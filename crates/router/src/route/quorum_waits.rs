//! Determines whether a server session is waiting for other members to confirm its commit. A cancel request would end
//! that wait, and show the commit to all sessions although a failover can still discard it.

use std::time::Duration;

use anyhow::Result;
use serde::{Deserialize, Serialize};
use synapsedb_pg::{Config, client};

use super::cluster::Cluster;
use super::server_query::ServerQuery;
use crate::servers::cancel_key::CancelKey;

/// Finds the transaction for which the process with this ID is waiting.
#[derive(Serialize, Deserialize)]
pub(crate) struct WaitingCommit(u32);

impl ServerQuery for WaitingCommit {
    const SERVICE: &'static str = "router.waiting_commit";
    const TIMEOUT: Duration = Duration::from_secs(1);
    type Output = Option<String>;

    async fn run(self, control: &Config) -> Result<Option<String>> {
        let (client, pid) = (client::connect(control).await?, self.0.cast_signed());
        let row = client.query_opt(include_str!("waiting_commit.sql"), &[&pid]).await?;
        Ok(row.map(|row| row.get(0)))
    }
}

/// Whether a session is waiting.
#[derive(PartialEq, Eq)]
pub(crate) enum QuorumWait {
    No,
    /// It waits for the commit of the transaction with this ID.
    For(String),
    /// Its node's agent does not respond, which is itself a reason for commits to wait.
    Unknown,
}

pub(crate) async fn waiting_commit(cluster: &Cluster, session: &CancelKey) -> QuorumWait {
    if cluster.replication.is_none() {
        return QuorumWait::No;
    }
    match WaitingCommit(session.pid()).on(cluster, session.address.node).await {
        Some(wait) => wait.map_or(QuorumWait::No, QuorumWait::For),
        None => QuorumWait::Unknown,
    }
}
