//! Determines whether a user has ended a server session, by a timeout or by `pg_terminate_backend`. The server's error
//! for the latter is the same as for a shutdown and for a termination by an agent.

use std::time::{Duration, Instant};

use anyhow::Result;
use serde::{Deserialize, Serialize};
use synapsedb_pg::{Config, client};

use super::cluster::Cluster;
use super::positions::away;
use super::server_query::ServerQuery;
use crate::servers::connection::Connection;
use crate::wire::messages::{HEADER_BYTES, error_field};

/// Determines whether a user has terminated the session with this process ID and age.
#[derive(Serialize, Deserialize)]
pub(crate) struct IsTerminatedByUser(u32, Duration);

impl ServerQuery for IsTerminatedByUser {
    const SERVICE: &'static str = "router.is_terminated_by_user";
    const TIMEOUT: Duration = Duration::from_secs(3);
    type Output = bool;

    /// Uses a new connection, which a server refuses during its shutdown.
    async fn run(self, control: &Config) -> Result<bool> {
        let (Self(pid, age), started) = (self, Instant::now());
        let client = client::connect(control).await?;
        let age_s = (age + started.elapsed()).as_secs_f64();
        let sql = "select synapsedb.is_terminated_by_user($1, $2)";
        Ok(client.query_one(sql, &[&pid.cast_signed(), &age_s]).await?.get(0))
    }
}

/// Whether a user has caused the loss of this connection. If its node cannot confirm that, the loss is a failure.
/// The connection `is_private` if only one client has used it for some time.
pub(crate) async fn is_deliberate(
    cluster: &Cluster,
    server: &Connection,
    is_private: bool,
) -> bool {
    match server.fatal.as_ref().and_then(|fatal| error_field(&fatal[HEADER_BYTES..], b'C')) {
        // idle_in_transaction_session_timeout and transaction_timeout
        Some("25P03" | "25P04") => true,
        // A protocol violation, a dropped database and idle_session_timeout
        Some("08P01" | "57P04" | "57P05") => is_private,
        Some("57P01") if away(cluster, server.node()).is_none() => {
            let query = IsTerminatedByUser(server.cancel.pid(), server.opened.elapsed());
            query.on(cluster, server.node()).await == Some(true)
        }
        _ => false,
    }
}
