//! The end of a term: what the new primary applies before its first write, and what arrives too late.

use synapsedb_dev::client::Session;
use synapsedb_dev::firewall::{self, Cut};
use synapsedb_dev::{HttpPort, Node, eventually};

use super::DISCARDED;
use super::bank::{BOOKS, Bank, Stalled, deposit, received, wait_received, wal_end};
use crate::failover::says;
use crate::{NOTICED, skip};

const NO_WRITES_YET: &str = "does not accept writes yet";

/// Three nodes in class `local`, where a new primary must not stop waiting after `failover.catch_up_ms`.
async fn impatient_bank() -> Bank {
    Bank::start(3, |node| {
        node.configure("replication.durability.endpoint_class", "local");
        node.configure("failover.catch_up_ms", 100);
    })
    .await
}

/// Runs a statement in a direct session on every node but the primary, and keeps the sessions open.
async fn on_followers(bank: &Bank, primary: &Node, sql: &str) -> Vec<Session> {
    let mut sessions = Vec::new();
    for node in bank.others(primary) {
        let session = node.session().await;
        session.rows(sql).await.unwrap();
        sessions.push(session);
    }
    sessions
}

/// Commits each statement through the write endpoint, and waits until the followers have received all of them.
async fn commit_and_send(bank: &Bank, primary: &Node, statements: &[&str]) {
    let session = bank.local_session(primary).await;
    for statement in statements {
        session.rows(statement).await.unwrap();
    }
    let end = wal_end(primary).await;
    for node in bank.others(primary) {
        wait_received(node, primary, end).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn new_primary_applies_everything_received_before_its_first_write() {
    let bank = impatient_bank().await;
    // Ordinary apply lag is waited for.
    let old = bank.primary(bank.node(1)).await;
    let lag = on_followers(&bank, old, "select pg_advisory_lock(7)").await;
    // A statement waits longer for a takeover than a login does.
    let session = bank.endpoint(bank.others(old)[0]).session().await;
    commit_and_send(&bank, old, &["insert into slow values (1)", &deposit(1, 1, -30)]).await;
    old.kill_agent();
    let new = bank.fail_over(old, bank.others(old)[0]).await;
    let transaction = deposit(2, 1, 5);
    let (committed, ()) = tokio::join!(session.rows(&transaction), async {
        says(&bank, &["status"], NO_WRITES_YET).await;
        drop(lag);
    });
    committed.unwrap();
    old.start();
    bank.wait_ready().await;
    bank.assert_books("75 100 100 100", "1 2").await;

    // A reader that blocks replicated DDL is terminated.
    let old = new;
    let readers = on_followers(&bank, old, "begin; select from accounts").await;
    let statements = ["alter table accounts add column owner text", &deposit(3, 2, -30)];
    commit_and_send(&bank, old, &statements).await;
    old.kill_agent();
    let new = bank.fail_over(old, bank.others(old)[0]).await;
    bank.primary(new).await;
    bank.local_session(new).await.rows(&deposit(4, 2, 5)).await.unwrap();
    for (node, reader) in bank.others(old).into_iter().zip(readers) {
        let commit = reader.rows("commit").await;
        assert!(node.number() != new.number() || commit.is_err(), "the reader was not terminated");
    }
    old.start();
    bank.wait_ready().await;
    bank.assert_books("75 75 100 100", "1 2 3 4").await;
    assert_eq!(new.agent_server().value("select count(*) from synapsedb.orphan").await, "0");
}

/// The withdrawal of 30 (entry 1) raced with the takeover, and the new primary then deposited 5 (entry 2). Either the
/// deposit saw the withdrawal, or the withdrawal is recorded as discarded and has left no trace.
async fn assert_withdrawal_is_atomic(bank: &Bank, old: &Stalled<'_>, new: &Node) {
    if new.value("select count(*) from ledger where id = 1").await == "1" {
        bank.assert_books("75 100 100 100", "1 2").await;
    } else {
        bank.assert_outcomes(old, &[DISCARDED]).await;
        bank.assert_books("105 100 100 100", "2").await;
    }
    bank.wait_ready().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn transaction_that_arrives_during_the_takeover_is_atomic() {
    let bank = impatient_bank().await;
    // Apply lag keeps the takeover open after the followers have reported their positions.
    let primary = bank.primary(bank.node(1)).await;
    let lag = on_followers(&bank, primary, "select pg_advisory_lock(7)").await;
    commit_and_send(&bank, primary, &["insert into slow values (1)"]).await;
    let old = Stalled::new(primary).await;
    bank.local_session(old.node).await.rows(&deposit(1, 1, -30)).await.unwrap();
    let end = wal_end(old.node).await;
    old.node.pause_agent();
    let new = bank.fail_over(old.node, bank.others(old.node)[0]).await;
    says(&bank, &["status"], NO_WRITES_YET).await;
    old.resume();
    old.node.resume();
    for node in bank.others(old.node) {
        wait_received(node, old.node, end).await;
    }
    drop(lag);
    bank.primary(new).await;
    bank.endpoint(new).sql(&deposit(2, 1, 5)).await;
    assert_withdrawal_is_atomic(&bank, &old, new).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn takeover_completes_when_the_former_primary_reports_the_highest_position_and_dies() {
    if let Err(reason) = firewall::available() {
        return skip(&reason.to_string());
    }
    let bank = Bank::start(3, |_| {}).await;
    let large = "insert into keyless select 9, string_agg(md5(n::text), '') from generate_series(1, 5000) n";
    let old = bank.orphan(&[&format!("{large}; {}", deposit(1, 1, -30))]).await;
    let end = wal_end(old.node).await;
    // The primary keeps responding to calls, but its streams cannot deliver this transaction.
    let port = old.node.peers_port();
    let cut = Cut::large_packets(&format!("synapsedb_large_{port}"), port, 8_000).unwrap();
    old.resume();
    let spooled = format!("select bool_and(sent_lsn >= '{end}') from pg_stat_replication");
    eventually("the agent has read the transaction", NOTICED, async || {
        old.node.agent_server().shows(&spooled, &["t"]).await
    })
    .await;
    let number = old.node.number().to_string();
    says(&bank, &["node", "fence", &number], "continues to replicate").await;
    let new = bank.fail_over(old.node, bank.others(old.node)[0]).await;
    // On a saturated machine the report may come too late, and the takeover then completes without it.
    eventually("the takeover waits or has completed", NOTICED, async || {
        let (_, status) =
            new.try_http(HttpPort::Raft, "/status").await.map_err(|error| error.to_string())?;
        let is_complete = matches!(new.try_http(HttpPort::Raft, "/primary").await, Ok((200, _)));
        if is_complete || status.contains(NO_WRITES_YET) { Ok(()) } else { Err(status) }
    })
    .await;
    assert!(received(new, old.node).await < Some(end));
    old.node.kill_agent();
    drop(cut);

    bank.primary(new).await;
    bank.endpoint(new).sql(&deposit(2, 1, 5)).await;
    old.node.start();
    says(&bank, &["node", "resume", &number], "is in service").await;
    assert_withdrawal_is_atomic(&bank, &old, new).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn follower_that_is_cut_off_with_the_primary_applies_no_orphan() {
    let bank = Bank::start(5, |_| {}).await;
    if let Err(reason) = bank.node(1).can_be_cut_off() {
        return skip(&reason);
    }
    let old = bank.orphan(&[&deposit(1, 1, -30)]).await;
    let end = wal_end(old.node).await;
    let others = bank.others(old.node);
    let (follower, majority) = (others[0], &others[1..]);
    let cuts: Vec<_> = majority
        .iter()
        .flat_map(|node| [node.cut_link(old.node), node.cut_link(follower)])
        .collect();
    old.resume();
    wait_received(follower, old.node, end).await;
    let new = bank.fail_over(old.node, majority[0]).await;
    bank.primary(new).await;
    bank.endpoint(new).sql(&deposit(2, 1, 5)).await;
    assert_eq!(follower.rows(BOOKS).await, ["100 100 100 100", ""]);
    drop(cuts);
    bank.assert_outcomes(&old, &[DISCARDED]).await;
    bank.wait_ready().await;
    bank.assert_books("105 100 100 100", "2").await;
}
