//! Connects to one particular router, although the agents of a host can share their ports.

use anyhow::{Context as _, Result, bail, ensure};
use synapsedb_pg::conn::Connection;
use synapsedb_pg::{Config, Host};

use super::schedule::Endpoint;
use crate::differential::member::Member;

/// The higher bits of a client's process ID identify its agent.
const AGENT_SHIFT: u32 = 22;
const ATTEMPTS_MAX: usize = 500;

pub(super) struct Router {
    pub(super) pool_size: usize,
    pub(super) split_port: Option<u16>,
    read_port: u16,
    /// The login to the admin console at the write endpoint.
    console: Config,
    agent: u32,
}

impl Router {
    /// Selects a router that listens on `host` and the ports of `member`.
    pub(super) async fn find(host: String, member: &Member) -> Result<Self> {
        let mut console =
            Config::from_url(&format!("{}?sslmode=disable", member.write_endpoint.url()))?;
        (console.host, console.database) = (Host::Tcp(host), "synapsedb_admin".to_owned());
        // The console reports the version of PgBouncer.
        console.version_min = 0;
        let mut connection = Connection::connect(&console, false).await?;
        let settings = connection.query("show config").await?;
        let row = settings.iter().find(|row| row.text(0) == Some("pool_size"));
        let pool_size: usize =
            row.and_then(|row| row.text(1)).context("SHOW CONFIG lacks pool_size")?.parse()?;
        ensure!(
            pool_size <= 2,
            "router.pool_size is {pool_size}, but must be 1 or 2; run `synapsedb config set router.pool_size=2`"
        );
        let agent = connection.backend_pid() >> AGENT_SHIFT;
        Ok(Self {
            pool_size,
            split_port: member.split_port,
            read_port: member.read_port,
            console,
            agent,
        })
    }

    pub(super) async fn connect(&self, endpoint: Endpoint, login: &Config) -> Result<Connection> {
        let port = match endpoint {
            Endpoint::Write => self.console.port,
            Endpoint::Read => self.read_port,
            Endpoint::Split => self.split_port.context("the cluster has no split endpoint")?,
        };
        let config = Config { host: self.console.host.clone(), port, ..login.clone() };
        for _ in 0..ATTEMPTS_MAX {
            let connection = Connection::connect(&config, false).await?;
            // A client with a dedicated connection has its backend's process ID, and uses no pool.
            if [0, self.agent].contains(&(connection.backend_pid() >> AGENT_SHIFT)) {
                return Ok(connection);
            }
            connection.close().await;
        }
        bail!("could not reach the same router again at {}", config.address())
    }

    /// Closes the pooled connections, so that a schedule does not depend on earlier ones.
    pub(super) async fn empty_pools(&self, database: &str) -> Result<()> {
        let mut console = self.connect(Endpoint::Write, &self.console).await?;
        console.query(&format!("reconnect {database}")).await?;
        console.close().await;
        Ok(())
    }
}
