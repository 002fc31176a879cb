//! The sample tables `users` and `orders` of a new cluster. Unless they are disabled, `up` creates them once on node 1
//! and waits until they exist on all nodes.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use synapsedb_cluster::os::files::write_atomic;
use synapsedb_cluster::postgres::as_owner::OwnerStatement;
use synapsedb_ops::layout::{Cluster, Node};
use synapsedb_pg::{Config, Host, client};

use super::DataDir;

/// How long the tables may take to reach every node.
const ARRIVAL: Duration = Duration::from_secs(60);
/// How often a node is polled for the tables.
const POLL: Duration = Duration::from_millis(50);
/// The file that records that the tables were created, so that dropped tables are not re-created.
pub(super) const MARKER: &str = "sample.done";

/// The contents of the file while the tables exist.
const MADE: &[u8] = b"The tables users and orders were made.\n";
/// The contents of the file when the tables are not wanted.
const GONE: &[u8] = b"There are no sample tables.\n";

/// The arguments of `drop-sample`.
#[derive(clap::Args)]
pub(super) struct Arguments {
    #[command(flatten)]
    data: DataDir,
    /// Drop the tables even if they contain rows
    #[arg(long)]
    yes: bool,
}

/// Drops the sample tables.
pub(super) fn run(arguments: &Arguments) -> Result<ExitCode> {
    let cluster = arguments.data.cluster()?;
    if !is_there(&cluster) {
        super::print_line("There are no sample tables; nothing was changed.");
        return Ok(ExitCode::SUCCESS);
    }
    super::runtime()?.block_on(remove(&cluster, arguments.yes))?;
    write_atomic(&cluster.data.join(MARKER), GONE, 0o644)?;
    super::print_line("The sample tables users and orders are dropped, on all nodes.");
    Ok(ExitCode::SUCCESS)
}

async fn remove(cluster: &Cluster, with_rows: bool) -> Result<()> {
    let client = client::connect(&agent(cluster, cluster.node(1)?)?).await?;
    let sample = client.query_one(include_str!("is_sample.sql"), &[]).await?;
    if !sample.get::<_, bool>(0) {
        bail!(
            "public.users and public.orders are no longer the sample tables: nothing was dropped. Use DROP TABLE to \
             drop them"
        );
    }
    let mut rows = 0;
    for table in ["public.users", "public.orders"] {
        let count = OwnerStatement::new(table, &format!("select count(*) from only {table}"), &[]);
        rows += client.query_one(&count.rows(&["bigint"]), &[]).await?.get::<_, i64>(0);
    }
    if rows > 0 && !with_rows {
        bail!(
            "the sample tables hold {rows} rows: nothing was dropped. `synapsedb drop-sample --yes` drops them"
        );
    }
    client
        .batch_execute("drop table public.orders, public.users")
        .await
        .context("could not drop the sample tables")
}

/// Whether the tables still have to be created.
pub(super) fn is_due(cluster: &Cluster) -> bool {
    !cluster.data.join(MARKER).exists()
}

/// Whether the cluster has the sample tables, as far as this program knows.
pub(super) fn is_there(cluster: &Cluster) -> bool {
    std::fs::read(cluster.data.join(MARKER)).is_ok_and(|told| told == MADE)
}

/// Disables the sample tables, unless they already exist.
pub(super) fn leave_out(cluster: &Cluster) -> Result<()> {
    if is_due(cluster) { write_atomic(&cluster.data.join(MARKER), GONE, 0o644) } else { Ok(()) }
}

/// Creates the sample tables.
///
/// # Errors
/// Node 1 refuses, or the tables do not reach every node in time.
pub(super) async fn create(cluster: &Cluster) -> Result<()> {
    let first = cluster.node(1)?;
    let client = client::connect(&agent(cluster, first)?).await?;
    client
        .batch_execute(include_str!("sample.sql"))
        .await
        .context("could not create the sample tables")?;
    for node in &cluster.nodes {
        await_tables(cluster, node).await?;
    }
    write_atomic(&cluster.data.join(MARKER), MADE, 0o644)
}

async fn await_tables(cluster: &Cluster, node: &Node) -> Result<()> {
    let client = client::connect(&agent(cluster, node)?).await?;
    let deadline = Instant::now() + ARRIVAL;
    let there = "select to_regclass('public.users') is not null and to_regclass('public.orders') is not null";
    while !client.query_one(there, &[]).await?.get::<_, bool>(0) {
        if Instant::now() > deadline {
            bail!("the sample tables were not replicated to node {} within {ARRIVAL:?}", node.id);
        }
        tokio::time::sleep(POLL).await;
    }
    Ok(())
}

/// How the agent's superuser reaches a node's server.
fn agent(cluster: &Cluster, node: &Node) -> Result<Config> {
    let file = cluster.node_dir(node.id).join("secrets/agent.password");
    let password = std::fs::read_to_string(&file)
        .with_context(|| format!("could not read {}", file.display()))?;
    let (host, port) = node.server();
    Ok(synapsedb_cluster::postgres::settings::pinned(&Config {
        host: Host::Tcp(host.to_owned()),
        port,
        user: "synapsedb_agent".to_owned(),
        password: Some(password.trim_end().to_owned()),
        database: "synapsedb".to_owned(),
        application_name: "synapsedb up".to_owned(),
        ..Config::default()
    }))
}
