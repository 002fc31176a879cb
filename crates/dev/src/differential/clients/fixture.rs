//! Owns the plain server and the cluster, with the database and the roles that all schedules share.

use std::path::Path;

use anyhow::{Context as _, Result, anyhow};
use synapsedb_pg::Config;

use super::router::Router;
use super::schedule::Login;
use super::servers::{Servers, require_equal};
use crate::client::{Server, Session};
use crate::cluster::Cluster;
use crate::differential::failure::Failure;
use crate::differential::harness::{Deployment, lay_out_cluster};
use crate::differential::member::Member;
use crate::differential::reference;
use crate::differential::sandbox::query;
use crate::postgres::Postgres;

const DATABASE: &str = "differential_clients";
const WRITTEN_ROWS: &str = "table public.written_rows";

/// A plain server and a cluster with the same schema.
pub struct Fixture {
    pub(super) plain: Servers,
    pub(super) nodes: Servers,
    pub(super) routers: Vec<Router>,
    /// Whether the primary changes in the middle of each generated schedule.
    pub(super) has_switchovers: bool,
    write_endpoint: Server,
    /// The superuser's login at the plain server. The test's roles have the same password.
    plain_login: Config,
    temporary: Option<Cluster>,
    _postgres: Postgres,
}

impl Fixture {
    /// Starts the servers and runs `schema`, which must create the view `written_rows` and the function
    /// `delete_written_rows`.
    ///
    /// # Errors
    /// When a server does not start, or a running cluster is unsuitable.
    pub async fn start(deployment: Deployment, bin_dir: &Path, schema: &str) -> Result<Self> {
        let password = format!("{:x}", rand::random::<u128>());
        let postgres =
            Postgres::start("the plain server", bin_dir, reference::SETTINGS, &password).await?;
        let (data, temporary) = match deployment {
            Deployment::Temporary(binary, nodes) => {
                let cluster = lay_out_cluster(&binary, nodes, bin_dir);
                separate_routers(&cluster);
                cluster.start().await;
                (cluster.data().to_owned(), Some(cluster))
            }
            Deployment::Running(data) => (data, None),
        };
        let version = reference::major_version(postgres.server()).await?;
        println!("PostgreSQL {version}");
        let members = Member::connect_all(&data, version).await?;
        let mut routers = vec![Router::find(loopback(1), &members[0]).await?];
        if temporary.is_some() {
            routers.push(Router::find(loopback(2), &members[1]).await?);
        }
        let write_endpoint = members[0].write_endpoint.clone();
        let plain = postgres.server().in_database(DATABASE);
        let schema = schema.replace(":plain_server", &plain.url());
        uninstall(&write_endpoint).await?;
        install(postgres.server(), &password, &schema).await?;
        install(&write_endpoint, &password, &schema).await?;
        let nodes: Vec<_> =
            members.iter().map(|member| member.server.in_database(DATABASE)).collect();
        Ok(Self {
            plain_login: Config::from_url(&format!("{}?sslmode=disable", plain.url()))?,
            plain: Servers::connect(&[plain]).await?,
            nodes: Servers::connect(&nodes).await?,
            routers,
            has_switchovers: false,
            write_endpoint,
            temporary,
            _postgres: postgres,
        })
    }

    /// Changes the primary of a temporary cluster in the middle of each generated schedule.
    #[must_use]
    pub fn with_switchovers(self, has_switchovers: bool) -> Self {
        Self { has_switchovers, ..self }
    }

    /// Removes a temporary cluster, or the test's database and roles from a running cluster.
    ///
    /// # Errors
    /// When they cannot be dropped.
    pub async fn finish(self) -> Result<()> {
        drop(self.nodes);
        match self.temporary {
            Some(_) => Ok(()),
            None => uninstall(&self.write_endpoint).await,
        }
    }

    pub(super) fn router(&self, pool_size: usize) -> Result<&Router> {
        let router = self.routers.iter().find(|router| router.pool_size == pool_size);
        router.with_context(|| format!("the schedule requires router.pool_size = {pool_size}"))
    }

    /// Returns a client's connection parameters for the plain server.
    pub(super) fn config(&self, login: &Login) -> Config {
        let mut config = self.plain_login.clone();
        config.user = format!("differential_{}", login.role);
        for (name, value) in login.parameters.iter().cloned() {
            match name.as_str() {
                "application_name" => config.application_name = value,
                _ => config.options.push((name, value)),
            }
        }
        config
    }

    pub(super) fn switch_over(&self) -> Result<()> {
        let cluster =
            self.temporary.as_ref().context("a switchover requires a temporary cluster")?;
        let data = cluster.data().to_string_lossy();
        cluster.binary().output(&["switchover", "--force", "--data", &data]).map(drop)
    }

    /// Opens a superuser's session at the write endpoint that sees the commits of all nodes.
    async fn control(&self) -> Result<Session, Failure> {
        let session = self.write_endpoint.in_database(DATABASE).try_session().await?;
        query(&session, "set synapsedb.consistency = global").await?;
        Ok(session)
    }

    pub(super) async fn compare_tables(&self) -> Result<(), Failure> {
        let expected = self.plain.rows(WRITTEN_ROWS).await?;
        require_equal(&expected, &query(&self.control().await?, WRITTEN_ROWS).await?)?;
        self.nodes.await_copies(WRITTEN_ROWS, &expected).await
    }

    /// Removes the effects of a schedule whose clients have disconnected.
    pub(super) async fn reset(&self, router: &Router) -> Result<()> {
        let reset = async {
            for servers in [&self.plain, &self.nodes] {
                servers.rows("execute cancel_sleepers").await?;
            }
            let control = self.control().await?;
            let rows = query(&control, WRITTEN_ROWS).await?;
            let delete = "select public.delete_written_rows()";
            self.plain.rows(delete).await?;
            if !rows.is_empty() {
                // Otherwise, a node could be empty because it has not applied the inserts yet.
                self.nodes.await_copies(WRITTEN_ROWS, &rows).await?;
                query(&control, delete).await?;
                self.nodes.await_copies(WRITTEN_ROWS, &[]).await?;
            }
            router.empty_pools(DATABASE).await?;
            self.plain.await_rows("execute advisory_locks", &[]).await?;
            self.nodes.await_rows("execute advisory_locks", &[]).await
        };
        reset.await.map_err(|failure| anyhow!("could not clean up after a schedule: {failure}"))
    }
}

/// Gives the router of node N its own loopback address, and pools of N connections.
fn separate_routers(cluster: &Cluster) {
    let ports = cluster.ports();
    for node in cluster.nodes() {
        node.configure("router.pool_size", i64::from(node.number()));
        node.configure("router.workers", 1_i64);
        for (name, port) in
            [("write", ports.write()), ("read", ports.read()), ("split", ports.split())]
        {
            let address = format!("{}:{port}", loopback(node.number()));
            node.configure(&format!("router.{name}_listen"), address);
        }
    }
}

fn loopback(node: u16) -> String {
    format!("127.0.0.{node}")
}

async fn install(superuser: &Server, password: &str, schema: &str) -> Result<()> {
    // One iteration makes the many logins cheap.
    let verifier = synapsedb_pg::scram::verifier(password, rand::random(), 1);
    superuser.try_rows(&format!("create database {DATABASE}")).await?;
    superuser
        .try_rows(&include_str!("sql/create_roles.sql").replace(":verifier", &verifier))
        .await?;
    query(&superuser.in_database(DATABASE).try_session().await?, schema).await.map(drop)
}

async fn uninstall(superuser: &Server) -> Result<()> {
    superuser.try_rows(&format!("drop database if exists {DATABASE} with (force)")).await?;
    superuser.try_rows(include_str!("sql/drop_roles.sql")).await.map(drop)
}
