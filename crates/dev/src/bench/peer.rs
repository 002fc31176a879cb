//! PostgreSQL's own replication as a baseline: a primary and two replicas behind PgBouncer.

use anyhow::Result;

use super::router::proxy::{self, PgBouncer, Proxy};
use crate::client::Server;
use crate::machines::Location;
use crate::postgres::{Postgres, programs};

const PASSWORD: &str = "bench";

/// How the replicas receive the primary's changes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Replication {
    /// One subscriber confirms each commit.
    Logical,
    /// Neither the primary nor the apply workers wait for a subscriber's disk.
    AsynchronousLogical,
    /// One standby confirms each commit.
    Streaming,
}

/// The running servers.
pub(super) struct Peer {
    primary: Postgres,
    replicas: Vec<Postgres>,
}

impl Peer {
    /// Starts the primary at the first location. `schema` must create the same rows on every server.
    pub(super) async fn start(
        replication: Replication,
        locations: [Location<'_>; 3],
        schema: &str,
    ) -> Result<Self> {
        let programs = programs(None)?;
        let is_streaming = replication == Replication::Streaming;
        let is_synchronous = replication != Replication::AsynchronousLogical;
        let wal_level = if is_streaming { "replica" } else { "logical" };
        let settings = format!(
            "wal_level = {wal_level}\nunix_socket_directories = '{}'",
            std::env::temp_dir().display()
        );
        let primary =
            Postgres::start_at(locations[0], "primary", &programs, &settings, PASSWORD).await?;
        let server = primary.server();
        server.try_rows(&format!("{schema}; create publication p for all tables")).await?;
        let mut replicas = Vec::new();
        for (name, location) in [("first", locations[1]), ("second", locations[2])] {
            if is_streaming {
                replicas.push(primary.start_standby(location, name, &programs).await?);
                continue;
            }
            let replica = Postgres::start_at(location, name, &programs, "", PASSWORD).await?;
            replica.server().try_rows(schema).await?;
            let subscribe = format!(
                "create subscription {name} connection '{}' publication p
                with (copy_data = false, synchronous_commit = {})",
                primary.conninfo(),
                if is_synchronous { "local" } else { "off" }
            );
            replica.server().try_rows(&subscribe).await?;
            replicas.push(replica);
        }
        if is_synchronous {
            server.try_rows("alter system set synchronous_standby_names = 'ANY 1 (*)'").await?;
            server.try_rows("select pg_reload_conf()").await?;
        }
        Ok(Self { primary, replicas })
    }

    /// Starts a PgBouncer for clients of this query protocol. On the primary's host, it uses the Unix-domain socket.
    pub(super) async fn start_pooler(
        &self,
        location: Location<'_>,
        protocol: &str,
    ) -> Result<Proxy> {
        let (server, address) = (self.primary.server(), self.primary.address());
        let verifier = "select rolpassword from pg_authid where rolname = current_user";
        let mut config = PgBouncer {
            program: proxy::find("pgbouncer", None)?,
            verifier: server.try_rows(verifier).await?.concat(),
            socket_dir: (location.address() == address).then(std::env::temp_dir),
            clients_max: 1_000,
            pool_mode: "transaction",
            pool_size: 20,
        };
        if protocol == "prepared" && !config.keeps_prepared()? {
            config.pool_mode = "session";
        }
        Proxy::pgbouncer_at(location, address, server, &config).await
    }

    /// The primary, followed by the replicas.
    pub(super) fn servers(&self) -> Vec<Server> {
        let all = std::iter::once(&self.primary).chain(&self.replicas);
        all.map(|postgres| postgres.server().clone()).collect()
    }
}
