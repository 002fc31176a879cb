//! A cluster whose primary changes only when the test requests it, and the steps that leave orphans on the primary.

use std::ops::Deref;

use rustix::process::Signal;
use synapsedb_core::lsn::Lsn;
use synapsedb_dev::client::{Server, Session};
use synapsedb_dev::{Cluster, HttpPort, Node, eventually, process};

use crate::failover::{pause, resume};
use crate::{NOTICED, binary};

/// All balances, then the numbers of all ledger entries.
pub const BOOKS: &str = "select string_agg(balance::text, ' ' order by id) from accounts
    union all select coalesce(string_agg(id::text, ' ' order by id), '') from ledger";

/// A cluster with the tables of `bank.sql`. Failover is paused except in [`Bank::fail_over`], so that a saturated
/// machine cannot move the primary in the middle of a history.
pub struct Bank(Cluster);

/// A primary whose walsender is stopped: its commits reach no other node.
pub struct Stalled<'b> {
    pub node: &'b Node,
    walsender: u32,
    since: String,
}

impl Bank {
    /// Starts a cluster in which every router has a write endpoint of its own.
    pub async fn start(nodes: u16, configure: impl Fn(&Node)) -> Self {
        let bank = Self(binary().lay_out(nodes));
        for node in bank.nodes() {
            let port = bank.endpoint(node).port;
            node.configure("router.write_listen", format!("127.0.0.1:{port}"));
            node.configure("router.write_wait_ms", 120_000);
            node.configure("replication.row_timeout_ms", 600_000);
            configure(node);
        }
        bank.0.start().await;
        bank.node(1).sql(include_str!("bank.sql")).await;
        let policy = "select synapsedb.set_policy('counters', 'last_write_wins, delta(hits)')";
        bank.node(1).sql(policy).await;
        let policies =
            "select policy ~ 'delta' from synapsedb.policies() where relation::text = 'counters'";
        bank.all_show(policies, &["t"]).await;
        pause(&bank).await;
        bank
    }

    /// The write endpoint of a node's router.
    pub fn endpoint(&self, node: &Node) -> Server {
        let number = node.number();
        let port = self.ports().postgres(number + 10);
        Server::new(format!("the write endpoint of node {number}"), port)
    }

    /// A session at the write endpoint of a node, in durability class `local`.
    pub async fn local_session(&self, node: &Node) -> Session {
        let session = self.endpoint(node).session().await;
        session.rows("set synchronous_commit = local").await.unwrap();
        session
    }

    /// All nodes but one.
    pub fn others(&self, node: &Node) -> Vec<&Node> {
        self.nodes().iter().filter(|other| other.number() != node.number()).collect()
    }

    /// The node on which the write endpoint of `router` runs transactions.
    pub async fn primary(&self, router: &Node) -> &Node {
        let mut number = 0;
        eventually("the write endpoint accepts transactions", NOTICED, async || {
            let rows = self.endpoint(router).try_rows("select node from synapsedb.node").await;
            number = rows.map_err(|error| format!("{error:#}"))?[0].parse().unwrap();
            Ok(())
        })
        .await;
        self.node(number)
    }

    /// Waits until all nodes are ready and equal, then stops the primary's walsender.
    pub async fn stall_primary(&self) -> Stalled<'_> {
        self.wait_ready().await;
        self.assert_equal_rows().await;
        Stalled::new(self.primary(self.node(1)).await).await
    }

    /// Commits each statement on a stalled primary, through the write endpoint and in class `local`.
    pub async fn orphan(&self, statements: &[&str]) -> Stalled<'_> {
        let old = self.stall_primary().await;
        let session = self.local_session(old.node).await;
        for statement in statements {
            session.rows(statement).await.unwrap();
        }
        old
    }

    /// Lets the cluster replace a primary that has failed. The successor may not accept writes yet.
    pub async fn fail_over(&self, old: &Node, witness: &Node) -> &Node {
        let appointed = async || {
            let status = witness.http(HttpPort::Raft, "/raft/status").await;
            let primary = status["state"]["primary"].as_u64().map(|node| node as u16);
            primary.filter(|node| *node != old.number()).ok_or_else(|| status.to_string())
        };
        resume(self).await;
        eventually("the primary is replaced", NOTICED, async || appointed().await.map(drop)).await;
        pause(self).await;
        self.node(appointed().await.unwrap())
    }

    /// Kills the agent of a stalled primary, and returns the next primary once it accepts writes.
    pub async fn replace(&self, old: &Stalled<'_>) -> &Node {
        old.node.kill_agent();
        old.resume();
        let witness = self.others(old.node)[0];
        self.fail_over(old.node, witness).await;
        self.primary(witness).await
    }

    /// Restarts the former primary, and waits until its orphans have these outcomes and all nodes are ready.
    pub async fn restart(&self, old: &Stalled<'_>, outcomes: &[&str]) {
        old.node.start();
        self.assert_outcomes(old, outcomes).await;
        self.wait_ready().await;
    }

    /// Waits until every other node records these outcomes for the orphans of a node, in commit order.
    pub async fn assert_outcomes(&self, old: &Stalled<'_>, outcomes: &[&str]) {
        eventually("the orphans are resolved", NOTICED, async || {
            for node in self.others(old.node) {
                node.agent_server().shows(&old.outcomes_query(), outcomes).await?;
            }
            Ok(())
        })
        .await;
    }

    /// Waits until every node has these balances and ledger entries, and all other rows are equal too.
    pub async fn assert_books(&self, balances: &str, entries: &str) {
        self.assert_rows(BOOKS, &[balances, entries]).await;
    }

    /// Waits until a query returns these rows on every node, and all other rows are equal too.
    pub async fn assert_rows(&self, sql: &str, expected: &[impl AsRef<str>]) {
        let expected: Vec<_> = expected.iter().map(AsRef::as_ref).collect();
        eventually("every node has the expected rows", NOTICED, async || {
            for node in self.nodes() {
                node.shows(sql, &expected).await?;
            }
            Ok(())
        })
        .await;
        self.assert_equal_rows().await;
    }
}

impl Deref for Bank {
    type Target = Cluster;

    fn deref(&self) -> &Cluster {
        &self.0
    }
}

impl<'b> Stalled<'b> {
    /// Stops the walsender of a node.
    pub async fn new(node: &'b Node) -> Self {
        let since = node.value("select clock_timestamp()").await;
        let slot =
            "select active_pid from pg_replication_slots where active and slot_type = 'logical'";
        let walsender = node.value(slot).await.parse().unwrap();
        process::pause(walsender);
        Self { node, walsender, since }
    }

    /// Lets the walsender continue.
    pub fn resume(&self) {
        process::send(self.walsender, Signal::CONT);
    }

    /// The query for the outcomes of the orphans that were committed since the walsender was stopped.
    pub fn outcomes_query(&self) -> String {
        format!(
            "select outcome from synapsedb.orphan where node = {} and commit_time >= '{}' order by commit_lsn",
            self.node.number(),
            self.since
        )
    }
}

impl Drop for Stalled<'_> {
    fn drop(&mut self) {
        // After a failed assertion, a stopped walsender would keep the server from shutting down.
        self.resume();
    }
}

/// One transaction that changes a balance and inserts the matching ledger entry.
pub fn deposit(entry: u32, account: u32, amount: i32) -> String {
    format!(
        "update accounts set balance = balance + {amount} where id = {account};
         insert into ledger values ({entry}, {account}, {amount})"
    )
}

/// The end of a node's WAL.
pub async fn wal_end(node: &Node) -> Lsn {
    node.value("select pg_current_wal_insert_lsn()").await.parse().unwrap()
}

/// How far `node` has received the stream of `origin`.
pub async fn received(node: &Node, origin: &Node) -> Option<Lsn> {
    let (_, text) = node.try_http(HttpPort::Raft, "/replication/status").await.ok()?;
    let status: serde_json::Value = serde_json::from_str(&text).ok()?;
    let lane = status["lanes"].as_array()?.iter().find(|lane| lane["origin"] == origin.number())?;
    lane["received_lsn"].as_str()?.parse().ok()
}

/// Waits until `node` has received the stream of `origin` up to a position.
pub async fn wait_received(node: &Node, origin: &Node, position: Lsn) {
    let what =
        format!("node {} has received {position} of node {}", node.number(), origin.number());
    eventually(&what, NOTICED, async || match received(node, origin).await {
        Some(lsn) if lsn >= position => Ok(()),
        other => Err(format!("it has {other:?}")),
    })
    .await;
}

/// Waits until a session in `pg_stat_activity` meets a condition, and returns its process ID.
pub async fn waiting_session(node: &Node, condition: &str) -> String {
    let sql = format!("select pid from pg_stat_activity where {condition}");
    let mut pid = String::new();
    eventually(&sql, NOTICED, async || {
        let rows = node.agent_server().try_rows(&sql).await;
        pid =
            rows.map_err(|error| format!("{error:#}"))?.pop().ok_or("there is no such session")?;
        Ok(())
    })
    .await;
    pid
}
