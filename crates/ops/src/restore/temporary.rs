//! Recovers a backup in a temporary server, and runs PostgreSQL's client programs on it.

use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use synapsedb_cluster::os::pid_file::PidFile;
use synapsedb_cluster::postgres::copy::PrivateServer;
use synapsedb_cluster::postgres::{self, Binaries};
use synapsedb_pg::client;

use super::plan::Plan;
use super::{recovery, shards, unapplied};
use crate::client::progress::Progress;
use crate::config::AgentConfig;
use crate::workspace::Workspace;

/// How many dumps can run concurrently on one node.
const DUMPS_MAX: usize = 16;

/// A server that clients cannot reach. It stops when it is dropped.
pub(crate) struct TemporaryServer {
    pub(crate) server: PrivateServer,
    config: postgres::Config,
}

impl TemporaryServer {
    pub(crate) async fn start(
        plan: &Plan,
        config: postgres::Config,
        progress: &mut dyn Progress,
    ) -> Result<Self> {
        Ok(Self { server: recovery::replay(plan, &config, progress).await?, config })
    }

    /// Moves the sequences of a replicated database above the values of the other nodes.
    async fn advance_sequences(&self, database: Option<&str>) -> Result<()> {
        let target = self.server.target();
        let client =
            client::connect(&target.in_database(database.unwrap_or(&target.database))).await?;
        // In an unreplicated database, an ordinary role can own a function of this name.
        let installed = "select from pg_catalog.pg_proc p join pg_catalog.pg_roles r on r.oid = p.proowner
            where p.oid = pg_catalog.to_regprocedure('synapsedb.advance_sequences()') and r.rolsuper";
        if client.query_opt(installed, &[]).await?.is_some() {
            client.batch_execute("select synapsedb.advance_sequences()").await?;
        }
        Ok(())
    }

    /// Runs a client program. Its error contains the output that was not redirected.
    pub(crate) fn run(
        &self,
        program: &str,
        database: Option<&str>,
        arguments: &[String],
        stdout: Stdio,
    ) -> Result<()> {
        let major = postgres::major_of(&self.config.data_dir)?;
        let (binaries, target) =
            (Binaries::find(self.config.bin_dir.as_deref(), Some(major))?, self.server.target());
        let output = Command::new(binaries.program(program))
            .env("PGDATABASE", database.unwrap_or(&target.database))
            .arg("--host")
            .arg(&self.config.socket_dir)
            .arg(format!("--port={}", target.port))
            .arg(format!("--username={}", target.user))
            .args(arguments)
            .stdin(Stdio::null())
            .stdout(stdout)
            .output()
            .with_context(|| format!("could not run {program}"))?;
        let text = [output.stdout, output.stderr].concat();
        ensure!(
            output.status.success(),
            "{program} failed: {}",
            String::from_utf8_lossy(&text).trim()
        );
        Ok(())
    }
}

/// Writes a dump of the recovered database to standard output. `options` are passed to `pg_dump`.
pub async fn dump(
    plan: &Plan,
    config: &AgentConfig,
    database: Option<&str>,
    options: &[String],
    progress: &mut dyn Progress,
) -> Result<()> {
    // The next dump reuses, and so removes, the workspace of one that was killed.
    let lock = |name: String| {
        Some((PidFile::acquire(&config.node.data_dir.join(format!("{name}.pid"))).ok()?, name))
    };
    let free = (1..=DUMPS_MAX).find_map(|number| lock(format!("dump-{number}")));
    let (_lock, name) =
        free.with_context(|| format!("cannot run more than {DUMPS_MAX} dumps concurrently"))?;
    let workspace = Workspace::named(config, &name);
    let excluded = ["--exclude-schema=synapsedb", "--exclude-schema=pglogical"].map(String::from);
    let dumped = async {
        let server = TemporaryServer::start(plan, workspace.create(config)?, progress).await?;
        if let Some(name) = database {
            let client = client::connect(server.server.target()).await?;
            let found =
                client.query("select from pg_database where datname = $1", &[&name]).await?;
            ensure!(
                !found.is_empty(),
                "database \"{name}\" did not exist at {}",
                plan.target_time()
            );
        }
        shards::restore(plan, server.server.target(), None).await?;
        unapplied::apply(
            plan,
            config,
            &workspace,
            &server.config,
            |name| Some(name) == database,
            progress,
        )
        .await?;
        server.advance_sequences(database).await?;
        progress.report("Dumping");
        server.run("pg_dump", database, &[&excluded, options].concat(), Stdio::inherit())
    };
    dumped.await.and(workspace.remove())
}
