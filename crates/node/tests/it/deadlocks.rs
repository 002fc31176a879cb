//! Deadlocks that no single server can see, and waits that only resemble them.

use serde_json::{Value, json};
use synapsedb_dev::client::{Server, Session, words};
use synapsedb_dev::{Cluster, HttpPort, Node, eventually, transactions};
use tokio::task::JoinHandle;
use tokio_postgres::error::DbError;

use crate::failover::{make_primary, pause, says, tolerate_silence};
use crate::{NOTICED, binary};

type Outcome = JoinHandle<Result<(), tokio_postgres::Error>>;

/// One part of a ring: a global transaction, and a queue of open transactions that wait for it on its node. The vote
/// on the previous part's global transaction waits for the end of the queue.
#[derive(Clone, Copy)]
struct Link {
    node: u16,
    scope: &'static str,
    /// The length of the queue. Only the first link's queue can be empty, because a vote aborts a younger conflicting
    /// transaction.
    sessions: usize,
    /// The lock of the global transaction that the queue waits for.
    lock: Lock,
    /// Whether the queue belongs to a role whose statements the application's role cannot see.
    is_hidden: bool,
}

#[derive(Clone, Copy)]
enum Lock {
    Row,
    Table,
    /// A session-level lock, which stays with the backend after PREPARE.
    Advisory,
}

/// A ring whose global transactions have all requested their commits, in order.
struct Ring {
    commits: Vec<Outcome>,
    sessions: Vec<Outcome>,
}

#[tokio::test(flavor = "multi_thread")]
async fn the_youngest_transaction_of_a_deadlock_cycle_is_aborted() {
    let cluster = start().await;
    // Advisory locks through an endpoint are taken on the primary.
    make_primary(&cluster, 1).await;
    let with = |lock, node| Link { lock, ..link(node, 1) };
    let rings = [
        vec![link(1, 0), link(2, 1)],
        vec![with(Lock::Table, 3), with(Lock::Advisory, 1)],
        vec![link(2, 0), link(3, 1), link(1, 1)],
    ];
    for (index, links) in rings.iter().enumerate() {
        let detail = Ring::form(&cluster, links).await.loses_last_commit().await;
        for link in links {
            assert!(detail.contains(&format!("The vote of node {}", link.node)), "{detail}");
        }
        let statement = if index == 1 { "pg_advisory_lock(1)".to_owned() } else { lock_row(10) };
        assert!(detail.contains(&statement), "{detail}");
        assert!(!detail.contains("<insufficient privilege>"), "{detail}");
        counts_victims(cluster.node(1), index + 1).await;
        // Every global transaction but the victim has incremented one row.
        let committed: usize = rings[..=index].iter().map(|links| links.len() - 1).sum();
        cluster.all_show("select sum(v) from item", &[&committed.to_string()]).await;
        cluster.all_show("select count(*) from pg_prepared_xacts", &["0"]).await;
    }
}

/// A ring of two: a session waits for a committed transaction, whose replicated copy is queued after a change that the
/// session blocks.
#[tokio::test(flavor = "multi_thread")]
async fn a_session_is_cancelled_if_its_rival_has_committed() {
    let cluster = start().await;
    let (routed, direct) = (routed(&cluster, 2, "local").await, cluster.node(2).session().await);
    for (index, (session, sqlstate)) in
        [(routed, "40P01"), (direct, "57014")].into_iter().enumerate()
    {
        let delay = holding(cluster.node(3).server(), 1).await;
        run(&session, &["begin", &lock_row(2)]).await;
        let global = routed_update(&cluster, 1, "all", 1).await;
        let commit = spawn(global, "commit".to_owned(), "select");
        let prepared = "select count(*) from pg_prepared_xacts";
        eventually("node 2 has voted", NOTICED, async || {
            cluster.node(2).shows(prepared, &["1"]).await
        })
        .await;
        let victim = spawn(session, lock_row(1), "rollback");
        cluster.node(1).sql("update item set v = v + 1 where id = 2").await;
        run(&delay, &["rollback"]).await;

        let error = failure(victim).await;
        assert_eq!(error.code().code(), sqlstate, "{error}");
        if sqlstate == "40P01" {
            let detail = error.detail().unwrap();
            assert!(detail.contains("The apply worker for origin 1 on node 2 waits"), "{detail}");
            assert!(detail.contains(&lock_row(1)), "{detail}");
        }
        commit.await.unwrap().unwrap();
        counts_victims(cluster.node(3), index + 1).await;
        cluster.all_show("select sum(v) from item", &[&(2 * (index + 1)).to_string()]).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deadlock_is_resolved_without_the_former_leader_and_statements_are_hidden() {
    let cluster = start().await;
    // The leader may also be the primary.
    pause(&cluster).await;
    let mut leader = 0;
    eventually("there is a detector", NOTICED, async || {
        leader = stats(cluster.node(1)).await["detector"].as_u64().ok_or("no leader")?;
        Ok(())
    })
    .await;
    let (lost, alive): (Vec<u16>, Vec<u16>) = (1..=3).partition(|node| u64::from(*node) == leader);
    cluster.node(lost[0]).stop();
    for node in &alive {
        commits_eventually(&cluster, *node, "majority").await;
    }
    let links = [
        Link { scope: "majority", ..link(alive[0], 1) },
        Link { scope: "majority", is_hidden: true, ..link(alive[1], 1) },
    ];
    let detail = Ring::form(&cluster, &links).await.loses_last_commit().await;
    assert!(detail.contains(&format!("on node {}: {}", alive[0], lock_row(0))), "{detail}");
    assert!(
        detail.contains(&format!("on node {}: <insufficient privilege>", alive[1])),
        "{detail}"
    );
    assert!(!detail.contains(&lock_row(10)), "{detail}");

    counts_victims(cluster.node(alive[0]), 1).await;
    eventually("only the former leader is unreachable", NOTICED, async || {
        let stats = stats(cluster.node(alive[0])).await;
        if stats["unreachable"] == json!([leader]) { Ok(()) } else { Err(stats.to_string()) }
    })
    .await;
    assert!(alive.iter().any(|node| cluster.node(*node).log().contains(&lock_row(10))));
}

#[tokio::test(flavor = "multi_thread")]
async fn waits_that_are_not_deadlocks_are_left_alone() {
    let cluster = start().await;
    a_long_wait_is_shown_and_left_alone(&cluster).await;
    cluster.node(1).sql("update item set v = 0").await;
    cluster.all_show("select sum(v) from item", &["0"]).await;
    a_cycle_is_left_alone_while_a_majority_can_finish(&cluster).await;
}

async fn a_cycle_is_left_alone_while_a_majority_can_finish(cluster: &Cluster) {
    // Delays the only vote that is not part of the cycle.
    let delay = holding(cluster.node(3).server(), 11).await;
    let ring = Ring::form(cluster, &[Link { scope: "majority", ..link(1, 1) }, link(2, 1)]).await;
    has_waits(cluster.node(1), "lock", 5).await;
    detector_searches(cluster.node(1)).await;
    run(&delay, &["rollback"]).await;
    for outcome in ring.commits.into_iter().chain(ring.sessions) {
        outcome.await.unwrap().unwrap();
    }
    cluster.all_show("select sum(v) from item", &["2"]).await;
    assert_eq!(stats(cluster.node(1)).await["victims"], 0);
}

async fn a_long_wait_is_shown_and_left_alone(cluster: &Cluster) {
    let node = cluster.node(2);
    for (row, gid) in [(1, "say \"x\""), (2, "bystander")] {
        run(&holding(node.server(), row).await, &[&format!("prepare transaction '{gid}'")]).await;
    }
    let waiter = spawn(holding(node.server(), 3).await, lock_row(1), "rollback");
    cluster.node(1).sql("update item set v = 1 where id = 3").await;
    let graph = has_waits(cluster.node(3), "lock", 2).await;
    detector_searches(node).await;

    let vertices = graph["vertices"].as_array().unwrap();
    let kinds: Vec<_> = vertices.iter().map(|vertex| &vertex["kind"]).collect();
    assert_eq!(kinds, ["session", "prepared_transaction", "apply_worker"], "{graph}");
    assert_eq!(vertices[0]["statement"], lock_row(1));
    assert_eq!(vertices[1]["gid"], "say \"x\"");
    assert!(vertices.iter().all(|vertex| vertex["deadlocked"] == false), "{graph}");

    let get = async |path: &str| node.try_http(HttpPort::Deadlock, path).await.unwrap();
    // A graph omits the waits of a node that responds late.
    eventually("the DOT output has the prepared transaction", NOTICED, async || {
        let (_, dot) = get("/deadlock/graph?format=dot").await;
        assert!(dot.starts_with("digraph"), "{dot}");
        if dot.contains(r#"\"say \"x\"\" on node 2"#) { Ok(()) } else { Err(dot) }
    })
    .await;
    assert_eq!(get("/deadlock/graph?format=svg").await.0, 400);
    says(cluster, &["locks"], &lock_row(1)).await;
    says(cluster, &["locks"], "say \"x\"").await;
    eventually("the JSON output has the prepared transaction", NOTICED, async || {
        let output = binary().run(&["locks", "--json", "--data", cluster.data().to_str().unwrap()]);
        let json: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        let is_shown = output.status.success() && json["vertices"][1] == vertices[1];
        if is_shown { Ok(()) } else { Err(format!("{output:?}")) }
    })
    .await;

    node.sql("rollback prepared 'say \"x\"'").await;
    node.sql("rollback prepared 'bystander'").await;
    waiter.await.unwrap().unwrap();
    cluster.all_show("select sum(v) from item", &["1"]).await;
    assert_eq!(stats(node).await["victims"], 0);
}

impl Ring {
    /// Link `i` uses the rows from `10 * i`. Row locks are not replicated, so no two votes conflict.
    async fn form(cluster: &Cluster, links: &[Link]) -> Self {
        let (mut globals, mut sessions) = (Vec::new(), Vec::new());
        for (index, link) in links.iter().enumerate() {
            let (first, next) = (10 * index, (index + 1) % links.len());
            let written = 10 * next + links[next].sessions;
            let global = routed_update(cluster, link.node, link.scope, written).await;
            let mut wanted = match link.lock {
                Lock::Row => lock_row(first),
                Lock::Table => "lock table gate in exclusive mode".to_owned(),
                Lock::Advisory => "select pg_advisory_lock(1)".to_owned(),
            };
            run(&global, &[&wanted]).await;
            globals.push(global);
            let node = cluster.node(link.node);
            let server = if link.is_hidden { node.agent_server() } else { node.server().clone() };
            for row in first + 1..=first + link.sessions {
                sessions.push(spawn(holding(&server, row).await, wanted, "rollback"));
                wanted = lock_row(row);
            }
        }
        let observer = cluster.node(links[0].node);
        has_waits(observer, "lock", sessions.len()).await;
        let mut commits = Vec::new();
        for global in globals {
            // The previous transaction must have its GID first, so that it is the older one.
            has_waits(observer, "votes", commits.len()).await;
            commits.push(spawn(global, "commit".to_owned(), "select pg_advisory_unlock_all()"));
        }
        Self { commits, sessions }
    }

    /// Checks that the youngest transaction is the only one to fail, and returns the DETAIL of its error.
    async fn loses_last_commit(mut self) -> String {
        let error = failure(self.commits.pop().unwrap()).await;
        assert_eq!((error.code().code(), error.message()), ("40P01", "deadlock detected"));
        for outcome in self.commits.into_iter().chain(self.sessions) {
            outcome.await.unwrap().unwrap();
        }
        error.detail().unwrap().to_owned()
    }
}

fn link(node: u16, sessions: usize) -> Link {
    Link { node, scope: "all", sessions, lock: Lock::Row, is_hidden: false }
}

/// A cluster in which every node has committed a global transaction.
async fn start() -> Cluster {
    let cluster = binary().lay_out(3);
    transactions::separate_endpoints(&cluster);
    cluster.nodes().iter().for_each(transactions::tolerate_stalls);
    cluster.nodes().iter().for_each(tolerate_silence);
    cluster.start().await;
    let node = cluster.node(1);
    node.sql("create table gate (id int primary key)").await;
    node.sql("create table warm_up (id uuid primary key default gen_random_uuid())").await;
    node.sql("create table item (id int primary key, v int not null default 0)").await;
    node.sql("insert into item select generate_series(0, 29)").await;
    cluster.all_show("select count(*) from item", &["30"]).await;
    for node in 1..=3 {
        commits_eventually(&cluster, node, "all").await;
    }
    cluster.all_show("select count(*) from pg_prepared_xacts", &["0"]).await;
    cluster
}

async fn commits_eventually(cluster: &Cluster, node: u16, scope: &str) {
    eventually("a global transaction commits", NOTICED, async || {
        let session = transactions::endpoint(cluster, node).try_session().await;
        let session = session.map_err(|error| format!("{error:#}"))?;
        let insert = "insert into warm_up default values".to_owned();
        for sql in settings(node, scope).into_iter().chain([insert]) {
            session.rows(&sql).await.map_err(|error| words(&error))?;
        }
        Ok(())
    })
    .await;
}

fn settings(node: u16, scope: &str) -> [String; 2] {
    [
        format!("set synapsedb.route = 'node {node}'"),
        format!("set synapsedb.commit_scope = '{scope}'"),
    ]
}

/// A session on a node. A global transaction uses that node's router, because another router would abort the commit if
/// the node stalled. A local transaction uses the next node's router.
async fn routed(cluster: &Cluster, node: u16, scope: &str) -> Session {
    let router = if scope == "local" { node % 3 + 1 } else { node };
    let session = transactions::endpoint(cluster, router).session().await;
    run(&session, &settings(node, scope).each_ref().map(String::as_str)).await;
    session
}

/// An open transaction that has incremented a row.
async fn routed_update(cluster: &Cluster, node: u16, scope: &str, row: usize) -> Session {
    let session = routed(cluster, node, scope).await;
    run(&session, &["begin", &format!("update item set v = v + 1 where id = {row}")]).await;
    session
}

/// An open transaction that has locked a row.
async fn holding(server: &Server, row: usize) -> Session {
    let session = server.session().await;
    run(&session, &["begin", &lock_row(row)]).await;
    session
}

fn lock_row(row: usize) -> String {
    format!("select id from public.item where id = {row} for update")
}

async fn run(session: &Session, statements: &[&str]) {
    for sql in statements {
        session.rows(sql).await.unwrap_or_else(|error| panic!("{sql}: {}", words(&error)));
    }
}

/// Runs a statement that will wait, and then releases the session's locks with `release`.
fn spawn(session: Session, sql: String, release: &'static str) -> Outcome {
    tokio::spawn(async move {
        let result = session.rows(&sql).await.map(drop);
        run(&session, &[release]).await;
        result
    })
}

async fn failure(outcome: Outcome) -> DbError {
    outcome.await.unwrap().unwrap_err().as_db_error().unwrap().clone()
}

async fn stats(node: &Node) -> Value {
    node.http(HttpPort::Deadlock, "/deadlock/stats").await
}

/// Returns the graph once it has at least `count` waits of this kind.
async fn has_waits(node: &Node, kind: &str, count: usize) -> Value {
    let mut graph = Value::Null;
    eventually(&format!("the graph has {count} waits of kind {kind}"), NOTICED, async || {
        graph = node.http(HttpPort::Deadlock, "/deadlock/graph").await;
        let waits = graph["waits"].as_array().unwrap().iter();
        let found = waits.filter(|wait| wait["kind"] == kind).count();
        if found >= count { Ok(()) } else { Err(graph.to_string()) }
    })
    .await;
    graph
}

/// Waits for three more collections. The detector aborts a deadlock's victim after the second collection.
async fn detector_searches(node: &Node) {
    let target = stats(node).await["collections"].as_u64().unwrap() + 3;
    eventually("the detector has searched", NOTICED, async || {
        let stats = stats(node).await;
        if stats["collections"].as_u64() >= Some(target) { Ok(()) } else { Err(stats.to_string()) }
    })
    .await;
}

async fn counts_victims(node: &Node, count: usize) {
    eventually(&format!("{count} victims are counted"), NOTICED, async || {
        let stats = stats(node).await;
        if stats["victims"] == count { Ok(()) } else { Err(stats.to_string()) }
    })
    .await;
}
