//! The steps of the tour. Each can run in any order, and more than once.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use rustix::process::Signal;
use synapsedb_cluster::os::process::Process;
use synapsedb_ops::client::agents::Agents;
use synapsedb_ops::client::health;
use synapsedb_ops::layout::{Cluster, Node};
use synapsedb_ops::supervisor;
use synapsedb_pg::client::Client;
use tokio::task::block_in_place;

use crate::sandbox::Sandbox;
use crate::shop::{Shop, connect};

const TIMEOUT: Duration = Duration::from_secs(120);
const BEGIN_GLOBAL: &str = "begin; set local synapsedb.commit_scope = 'all'";

/// A step of the tour.
#[derive(Clone, Copy)]
#[expect(missing_docs, reason = "`title` describes them")]
pub enum Step {
    Failover,
    Conflict,
    TwoPhaseCommit,
    Deadlock,
    ShardMove,
    Restore,
}

/// The steps in their suggested order.
pub const STEPS: [Step; 6] = [
    Step::Failover,
    Step::Conflict,
    Step::TwoPhaseCommit,
    Step::Deadlock,
    Step::ShardMove,
    Step::Restore,
];

impl Step {
    /// A description of the step.
    pub fn title(self) -> &'static str {
        match self {
            Self::Failover => "Kill the primary",
            Self::Conflict => "Cause a conflict",
            Self::TwoPhaseCommit => "Commit on all nodes with two-phase commit",
            Self::Deadlock => "Cause a deadlock across nodes",
            Self::ShardMove => "Move a shard",
            Self::Restore => "Drop a table and restore it",
        }
    }
}

/// A running demo.
pub struct Demo<'a> {
    /// The demo's cluster.
    pub cluster: Cluster,
    sandbox: &'a Sandbox,
    shop: Shop,
    print: fn(&str),
}

impl<'a> Demo<'a> {
    /// Starts the cluster and the shop.
    pub async fn start(
        sandbox: &'a Sandbox,
        bin_dir: Option<&Path>,
        print: fn(&str),
    ) -> Result<Self> {
        let cluster = sandbox.start(bin_dir).await?;
        let demo = Self { shop: Shop::open(cluster.write_port).await?, cluster, sandbox, print };
        demo.agreed("select count(*) from review").await?;
        Ok(demo)
    }

    /// Runs a step, and prints what the clients have measured.
    pub async fn run(&self, step: Step) -> Result<()> {
        (self.print)(&format!("\n== {}", step.title()));
        let work = async {
            match step {
                Step::Failover => self.failover().await,
                Step::Conflict => self.conflict().await,
                Step::TwoPhaseCommit => self.two_phase_commit().await,
                Step::Deadlock => self.deadlock().await,
                Step::ShardMove => self.move_shard().await,
                Step::Restore => self.restore().await,
            }
        };
        self.say(self.shop.measure(work).await?);
        Ok(())
    }

    async fn failover(&self) -> Result<()> {
        let (cluster, old) = (&self.cluster, self.primary()?);
        let file = std::fs::read_to_string(cluster.node_dir(old.id).join("pgdata/postmaster.pid"))?;
        let server = file.lines().next().and_then(|pid| Process::find(pid.parse().ok()?));
        // The supervisor would restart the node before a failover is needed.
        let supervisor = supervisor::running(cluster).context("the supervisor is not running")?;
        supervisor.signal(Signal::STOP);
        self.say(format!(
            "Killing the agent and the PostgreSQL server of node {}, the primary.",
            old.id
        ));
        supervisor::running_agent(cluster, old)
            .into_iter()
            .for_each(|agent| agent.signal(Signal::KILL));
        server.into_iter().for_each(|server| server.signal(Signal::QUIT));
        let started = Instant::now();
        let write = async || {
            Ok(self
                .endpoint()
                .await?
                .batch_execute("update product set stock = stock where id = 4")
                .await?)
        };
        let result = eventually(write).await;
        supervisor.signal(Signal::CONT);
        result?;
        self.say(format!(
            "Node {} accepted writes after {:.1?}, at the same address.",
            self.primary()?.id,
            started.elapsed()
        ));
        eventually(async || block_in_place(|| cluster.nodes.iter().try_for_each(health::ready)))
            .await?;
        self.say(format!("Node {} has restarted and caught up.", old.id));
        Ok(())
    }

    async fn conflict(&self) -> Result<()> {
        let session = self.endpoint().await?;
        if value(&session, "select count(*) from synapsedb.distributed_tables").await? != "0" {
            self.say("A sharded database prevents conflicts, so the tables stop being distributed first.");
            let sql =
                "select synapsedb.undistribute('customer'), synapsedb.undistribute('purchase')";
            eventually(async || Ok(session.batch_execute(sql).await?)).await?;
            self.agreed("select count(*) from synapsedb.distributed_tables").await?;
        }
        let mut sessions = Vec::new();
        for (node, price) in self.cluster.nodes.iter().zip([19, 29]) {
            let (session, sql) = (
                connect(node.ports.postgres).await?,
                format!("update product set price = {price} where id = 1"),
            );
            self.say(format!("node {}> {sql}", node.id));
            session.batch_execute(&format!("begin; {sql}")).await?;
            sessions.push(session);
        }
        for session in sessions {
            session.batch_execute("commit").await?;
        }
        let price = self.agreed("select price from product where id = 1").await?;
        self.say(format!(
            "Both commit, and the later write wins: all nodes have the price {price}."
        ));
        self.say("The console's Replication page shows both rows.");
        Ok(())
    }

    async fn two_phase_commit(&self) -> Result<()> {
        let session = self.endpoint().await?;
        self.sql(&session, BEGIN_GLOBAL).await?;
        self.sql(&session, "update product set stock = stock - 1 where id = 2").await?;
        let started = Instant::now();
        self.sql(&session, "commit").await?;
        let (took, stock) =
            (started.elapsed(), self.agreed("select stock from product where id = 2").await?);
        self.say(format!(
            "Every node prepared the change before the commit, which took {took:.0?}."
        ));
        self.say(format!("All nodes have {stock} kettles in stock."));
        Ok(())
    }

    /// Causes a distributed deadlock. Each global transaction waits for a reader on one node, and blocks the reader on
    /// the other node.
    async fn deadlock(&self) -> Result<()> {
        let (primary, mut pairs) = (self.primary()?.id, Vec::new());
        let lock = |product: i32| format!("select from product where id = {product} for update");
        for (node, product) in
            self.cluster.nodes.iter().filter(|node| node.id != primary).zip([3, 4])
        {
            let (reader, writer) = (connect(node.ports.postgres).await?, self.endpoint().await?);
            reader.batch_execute(&format!("begin; {}", lock(product))).await?;
            writer
                .batch_execute(&format!(
                    "{BEGIN_GLOBAL}; update product set stock = stock + 1 where id = {product}"
                ))
                .await?;
            self.say(format!(
                "A session on node {} locks product {product}, which a two-phase commit needs.",
                node.id
            ));
            pairs.push((reader, writer));
        }
        self.say("Each session now requests the other product. No single server sees the cycle.");
        let ([first, second, ..], started) = (&pairs[..], Instant::now()) else {
            bail!("this needs three nodes")
        };
        let finish = async |(reader, writer): &(Client, Client), other| {
            let read = async {
                eventually(async || {
                    value(reader, "select gid from pg_prepared_xacts limit 1").await
                })
                .await?;
                anyhow::Ok(reader.batch_execute(&format!("{}; commit", lock(other))).await?)
            };
            let (read, committed) = tokio::join!(read, writer.batch_execute("commit"));
            read.map(|()| committed)
        };
        let (first, second) = tokio::try_join!(finish(first, 4), finish(second, 3))?;
        for result in [first, second] {
            self.say(match result.as_ref().map_err(|error| error.as_db_error()) {
                Ok(()) => "One transaction committed.".to_owned(),
                Err(Some(error)) => format!(
                    "One transaction failed with {}: {}.",
                    error.code().code(),
                    error.message()
                ),
                Err(None) => return Ok(result?),
            });
        }
        self.say(format!("The deadlock lasted {:.1?}.", started.elapsed()));
        Ok(())
    }

    async fn move_shard(&self) -> Result<()> {
        let session = self.endpoint().await?;
        let distribute = "select synapsedb.distribute('customer', 'id'), \
            synapsedb.distribute('purchase', 'customer_id')";
        self.say(format!("sql> {distribute}"));
        // The statement can deadlock with an order.
        eventually(async || Ok(session.batch_execute(distribute).await?)).await?;
        eventually(async || {
            value(&session, "select 1 from synapsedb.shards having count(distinct owner) = 3").await
        })
        .await?;
        let shard = value(&session, "select synapsedb.shard_of(42)").await?;
        let owner: u16 =
            value(&session, &format!("select owner from synapsedb.shards where shard = {shard}"))
                .await?
                .parse()?;
        self.say(format!(
            "Three nodes now take orders. Customer 42 is in shard {shard}, which node {owner} owns."
        ));
        self.say(
            self.command(&["shards", "move", &shard, "--to", &(owner % 3 + 1).to_string()])
                .await?
                .trim(),
        );
        Ok(())
    }

    async fn restore(&self) -> Result<()> {
        let (session, point) =
            (self.endpoint().await?, format!("before-drop-{:04x}", rand::random::<u16>()));
        let count = "select count(*) from review";
        self.command(&["backup", "now"]).await?;
        self.sql(&session, "insert into review select max(id) + 1, 1, 5 from review").await?;
        let before = value(&session, count).await?;
        self.command(&["backup", "point", &point]).await?;
        self.sql(&session, "drop table review").await?;
        let (started, file) = (Instant::now(), self.sandbox.dir.join("review.sql"));
        std::fs::write(&file, self.command(&["backup", "dump", &point, "-t", "review"]).await?)?;
        self.command(&["psql", "--", "-X", "-f", &file.to_string_lossy()]).await?;
        let after = self.agreed(count).await?;
        ensure!(after == before, "{after} of {before} reviews were restored; the others are lost");
        self.say(format!(
            "All nodes have {after} of {before} reviews again, after {:.1?}.",
            started.elapsed()
        ));
        Ok(())
    }

    /// The result of a query, once it is the same on all nodes.
    async fn agreed(&self, sql: &str) -> Result<String> {
        eventually(async || {
            let expected = value(&self.endpoint().await?, sql).await?;
            for node in &self.cluster.nodes {
                ensure!(
                    value(&connect(node.ports.postgres).await?, sql).await? == expected,
                    "the nodes differ"
                );
            }
            Ok(expected)
        })
        .await
    }

    fn primary(&self) -> Result<&Node> {
        let state = block_in_place(|| Agents::new(&self.cluster).state())?;
        self.cluster.node(state.primary.context("the cluster has no primary")?.get())
    }

    async fn endpoint(&self) -> Result<Client> {
        connect(self.cluster.write_port).await
    }

    async fn sql(&self, session: &Client, sql: &str) -> Result<()> {
        self.say(format!("sql> {sql}"));
        Ok(session.batch_execute(sql).await?)
    }

    async fn command(&self, arguments: &[&str]) -> Result<String> {
        self.say(format!("$ synapsedb {}", arguments.join(" ")));
        self.sandbox.run(arguments).await
    }

    fn say(&self, line: impl std::fmt::Display) {
        (self.print)(&format!("   {line}"));
    }
}

/// Returns the value of a query. Fails if the query returns no row.
async fn value(session: &Client, sql: &str) -> Result<String> {
    Ok(session.query_typed_one(&format!("select ({sql})::text"), &[]).await?.try_get(0)?)
}

async fn eventually<T>(attempt: impl AsyncFn() -> Result<T>) -> Result<T> {
    let started = Instant::now();
    loop {
        match attempt().await {
            Err(_) if started.elapsed() < TIMEOUT => {
                tokio::time::sleep(Duration::from_millis(50)).await
            }
            result => return result,
        }
    }
}
