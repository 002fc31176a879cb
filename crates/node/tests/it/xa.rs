//! Users' own prepared transactions (XA) that remain on a former primary: each takes effect completely or not at all.

use synapsedb_dev::client::{Server, words};
use synapsedb_dev::{HttpPort, Node, eventually};

use crate::NOTICED;
use crate::failover::{make_primary, says};
use crate::orphans::bank::{Bank, deposit};

const PREPARED: &str = "select gid from pg_prepared_xacts order by gid";
const OUTCOMES: &str = "select outcome from synapsedb.orphan order by commit_lsn";

/// Prepares a transaction through the write endpoint, in the default class `quorum`.
async fn prepare(bank: &Bank, gid: &str, statements: &str) {
    let session = bank.endpoint(bank.node(1)).session().await;
    for sql in ["begin", statements, &format!("prepare transaction '{gid}'")] {
        session.rows(sql).await.unwrap();
    }
}

/// Moves the primary from node 1 to node 2, which leaves `count` prepared transactions behind.
async fn force_switchover(bank: &Bank, count: usize) {
    let warning = format!("{count} prepared transaction(s) remain on node 1");
    says(bank, &["switchover", "--force", "--to", "2"], &warning).await;
    wait_routed_to(bank, 2).await;
}

/// Waits until the write endpoint of node 2 routes to this node.
async fn wait_routed_to(bank: &Bank, primary: u16) {
    eventually("the router has the new primary", NOTICED, async || {
        let number = bank.primary(bank.node(2)).await.number();
        if number == primary { Ok(()) } else { Err(format!("it routes to node {number}")) }
    })
    .await;
}

/// Waits until `COMMIT PREPARED` fails with this error. No attempt may succeed.
async fn wait_commit_refused(endpoint: &Server, gid: &str, sqlstate: &str, text: &str) {
    let sql = format!("commit prepared '{gid}'");
    eventually(&format!("{sql} fails with {sqlstate}"), NOTICED, async || {
        let error = endpoint.session().await.rows(&sql).await.unwrap_err();
        let is_expected = error
            .as_db_error()
            .is_some_and(|error| error.code().code() == sqlstate && error.message().contains(text));
        if is_expected { Ok(()) } else { Err(words(&error)) }
    })
    .await;
}

async fn wait_prepared(node: &Node, gids: &[&str]) {
    eventually("the expected transactions are prepared", NOTICED, async || {
        node.agent_server().shows(PREPARED, gids).await
    })
    .await;
}

/// Waits until the node has found its stranded transactions. Without them, it would have closed its term by then.
async fn wait_stranded(bank: &Bank, count: usize) {
    says(
        bank,
        &["status"],
        &format!("{count} prepared transaction(s) from this node's time as primary"),
    )
    .await;
}

async fn wait_terms_pruned(bank: &Bank) {
    eventually("only the open term is left", NOTICED, async || {
        let status = bank.node(1).http(HttpPort::Raft, "/raft/status").await;
        let terms = status["state"]["terms"]["list"].as_array().map(Vec::len);
        if terms == Some(1) { Ok(()) } else { Err(status.to_string()) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn prepared_transactions_are_resolved_atomically_after_a_forced_switchover() {
    let bank = Bank::start(3, |_| {}).await;
    make_primary(&bank, 1).await;
    let (old, endpoint) = (bank.node(1), bank.endpoint(bank.node(2)));
    prepare(&bank, "conflicts", &format!("{}; {}", deposit(1, 1, -30), deposit(2, 2, 30))).await;
    prepare(&bank, "commits", &deposit(3, 3, -30)).await;
    prepare(&bank, "aborts", &deposit(4, 4, -30)).await;
    force_switchover(&bank, 3).await;
    wait_stranded(&bank, 3).await;

    wait_commit_refused(&endpoint, "commits", "55000", "node 1").await;

    endpoint.sql(&deposit(5, 1, 5)).await;
    wait_prepared(old, &["aborts", "commits"]).await;
    assert_eq!(old.server().sqlstate("commit prepared 'conflicts'").await, "42704");
    bank.assert_books("105 100 100 100", "5").await;
    says(&bank, &["orphans", "ls"], "prepared transaction \"conflicts\" was rolled back").await;

    old.sql("commit prepared 'commits'").await;
    old.sql("rollback prepared 'aborts'").await;
    bank.assert_books("105 100 70 100", "3 5").await;
    eventually("both outcomes are recorded", NOTICED, async || {
        bank.node(2).agent_server().shows(OUTCOMES, &["discarded", "replayed"]).await
    })
    .await;
    wait_terms_pruned(&bank).await;
    bank.wait_ready().await;
    wait_commit_refused(&endpoint, "commits", "42704", "").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn commit_on_a_primary_that_has_not_learned_of_the_failover_loses_no_update() {
    let bank = Bank::start(3, |_| {}).await;
    prepare(&bank, "conflicts", &format!("{}; {}", deposit(1, 1, -30), deposit(2, 2, 30))).await;
    prepare(&bank, "commits", &deposit(3, 3, -30)).await;
    let old = bank.stall_primary().await;
    // The second transaction was prepared before the first one committed, so it does not share its outcome.
    old.node.sql("commit prepared 'conflicts'").await;
    old.node.sql("commit prepared 'commits'").await;
    let new = bank.replace(&old).await;
    bank.endpoint(new).sql(&deposit(4, 1, 5)).await;

    bank.restart(&old, &["discarded", "replayed"]).await;
    bank.assert_books("105 100 70 100", "3 4").await;
    says(&bank, &["status"], "synapsedb orphans").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn returning_primary_reverts_its_orphans_after_its_prepared_transactions() {
    let bank = Bank::start(3, |_| {}).await;
    prepare(&bank, "commits", &deposit(1, 1, -30)).await;
    let old = bank.orphan(&[&deposit(2, 2, -30)]).await;
    let new = bank.replace(&old).await;
    bank.endpoint(new).sql(&deposit(3, 2, 5)).await;
    old.node.start();
    bank.assert_outcomes(&old, &["discarded"]).await;
    eventually("the former primary names the transaction", NOTICED, async || {
        match old.node.ready().await {
            Err(reason) if reason.contains("reverting them waits for 1 prepared") => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;

    old.node.sql("commit prepared 'commits'").await;
    bank.assert_outcomes(&old, &["discarded", "replayed"]).await;
    bank.wait_ready().await;
    bank.assert_books("70 105 100 100", "1 3").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn transaction_that_delays_the_revert_too_long_is_rolled_back_and_reported() {
    let bank = Bank::start(3, |node| node.configure("replication.prepared_timeout_ms", 100)).await;
    prepare(&bank, "forgotten", &deposit(1, 1, -30)).await;
    let old = bank.orphan(&[&deposit(2, 2, -30)]).await;
    bank.replace(&old).await;
    bank.restart(&old, &["replayed"]).await;
    wait_prepared(old.node, &[]).await;
    bank.assert_books("100 70 100 100", "2").await;
    says(&bank, &["orphans", "ls"], "replication.prepared_timeout_ms").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn transaction_continues_when_its_node_becomes_the_primary_again() {
    let bank = Bank::start(3, |_| {}).await;
    make_primary(&bank, 1).await;
    let endpoint = bank.endpoint(bank.node(2));
    prepare(&bank, "commits", &deposit(1, 1, -30)).await;
    force_switchover(&bank, 1).await;
    wait_stranded(&bank, 1).await;
    endpoint.sql(&deposit(2, 2, 5)).await;

    make_primary(&bank, 1).await;
    wait_routed_to(&bank, 1).await;
    wait_terms_pruned(&bank).await;
    endpoint.sql("commit prepared 'commits'").await;
    endpoint.sql(&deposit(3, 1, 5)).await;
    bank.assert_books("75 105 100 100", "1 2 3").await;
    assert!(bank.node(1).agent_server().rows(OUTCOMES).await.is_empty());
}
