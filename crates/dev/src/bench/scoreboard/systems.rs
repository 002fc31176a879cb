//! The systems that the scoreboard compares. Each has three servers, two of which have a commit before it returns.

use std::time::Duration;

use anyhow::{Result, anyhow};

use crate::bench::router::proxy::{self, PgBouncer, Proxy};
use crate::client::Server;
use crate::cluster::EQUAL_TIMEOUT;
use crate::postgres::{Postgres, programs};
use crate::{Binary, Cluster};

const SCHEMA: &str = include_str!("schema.sql");
const PASSWORD: &str = "bench";
/// How often a replica is queried. The wait is part of the measured time.
const POLL: Duration = Duration::from_millis(20);

/// How the replicas of a PostgreSQL primary receive its changes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Replication {
    Logical,
    Streaming,
}

/// A running system with the scoreboard's tables.
pub(super) enum System {
    SynapseDb(Cluster),
    /// PgBouncer in front of a primary and two replicas.
    Postgres(Box<Proxy>, Vec<Postgres>),
}

impl System {
    pub(super) async fn synapsedb(binary: &Binary) -> Result<Self> {
        let cluster = binary.cluster(3).await;
        cluster.write_endpoint().try_rows(SCHEMA).await?;
        Ok(Self::SynapseDb(cluster))
    }

    pub(super) async fn postgres(replication: Replication, protocol: &str) -> Result<Self> {
        let (program, programs) = (proxy::find("pgbouncer", None)?, programs(None)?);
        let socket_dir = std::env::temp_dir();
        let wal_level = if replication == Replication::Logical { "logical" } else { "replica" };
        let settings = format!(
            "wal_level = {wal_level}\nunix_socket_directories = '{}'",
            socket_dir.display()
        );
        let primary = Postgres::start("primary", &programs, &settings, PASSWORD).await?;
        let server = primary.server();
        server.try_rows(&format!("{SCHEMA}; create publication p for all tables")).await?;
        let start_replica = async |name: &str| {
            if replication == Replication::Streaming {
                return primary.start_standby(name, &programs, "").await;
            }
            let replica = Postgres::start(name, &programs, "", PASSWORD).await?;
            replica.server().try_rows(SCHEMA).await?;
            let subscribe = format!(
                "create subscription {name} connection '{}' publication p
                with (copy_data = false, synchronous_commit = local)",
                server.url()
            );
            replica.server().try_rows(&subscribe).await?;
            Ok(replica)
        };
        let (first, second) = (start_replica("first").await?, start_replica("second").await?);
        server.try_rows("alter system set synchronous_standby_names = 'ANY 1 (*)'").await?;
        server.try_rows("select pg_reload_conf()").await?;
        let verifier = "select rolpassword from pg_authid where rolname = current_user";
        let mut config = PgBouncer {
            program,
            verifier: server.try_rows(verifier).await?.concat(),
            socket_dir: Some(socket_dir),
            clients_max: 1_000,
            pool_mode: "transaction",
            pool_size: 20,
        };
        if protocol == "prepared" && !config.keeps_prepared()? {
            config.pool_mode = "session";
        }
        let pooler = Proxy::pgbouncer(server, &config).await?;
        Ok(Self::Postgres(Box::new(pooler), vec![primary, first, second]))
    }

    /// Where clients connect.
    pub(super) fn endpoint(&self) -> Server {
        match self {
            Self::SynapseDb(cluster) => cluster.write_endpoint(),
            Self::Postgres(pooler, _) => pooler.server().clone(),
        }
    }

    /// Waits until every server shows all rows that have been committed.
    pub(super) async fn await_replicas(&self) -> Result<()> {
        let insert = "insert into mark default values returning id";
        let query = format!(
            "select from mark where id = {}",
            self.endpoint().try_rows(insert).await?.concat()
        );
        let servers: Vec<&Server> = match self {
            Self::SynapseDb(cluster) => cluster.nodes().iter().map(crate::Node::server).collect(),
            Self::Postgres(_, servers) => servers.iter().map(Postgres::server).collect(),
        };
        for server in servers {
            let session = server.try_session().await?;
            // The table itself may still be missing.
            let arrival = async {
                while !session.rows(&query).await.is_ok_and(|rows| !rows.is_empty()) {
                    tokio::time::sleep(POLL).await;
                }
            };
            let arrived = tokio::time::timeout(EQUAL_TIMEOUT, arrival).await;
            arrived.map_err(|_| anyhow!("{} has not caught up", server.name))?;
        }
        Ok(())
    }
}
