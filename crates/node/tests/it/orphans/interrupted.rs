//! Nodes that fail while orphans are replayed or reverted, or just after a term is closed.

use synapsedb_dev::{HttpPort, Node, eventually};

use super::bank::{Bank, deposit, waiting_session};
use super::{DISCARDED, REPLAYED};
use crate::NOTICED;
use crate::failover::make_primary;

/// Restarts the former primary, and kills `victim` when its agent is in the middle of writing the table `slow`.
async fn kill_while_writing(former_primary: &Node, victim: &Node) {
    let holder = victim.session().await;
    holder.rows("select pg_advisory_lock(7)").await.unwrap();
    former_primary.start();
    waiting_session(victim, "wait_event = 'PgSleep' and query ~ 'slow'").await;
    victim.kill_agent();
    victim.kill_postgres();
}

#[tokio::test(flavor = "multi_thread")]
async fn replay_and_revert_resume_after_a_crash() {
    let bank = Bank::start(3, |_| {}).await;
    // A row without a key would be duplicated if its orphan were replayed twice.
    let orphans = [(1, "keyless"), (2, "slow"), (3, "keyless")]
        .map(|(n, table)| format!("{}; insert into {table} values (9)", deposit(n, n, 1)));
    let old = bank.orphan(&[&orphans[0], &orphans[1], &orphans[2]]).await;
    let new = bank.replace(&old).await;
    kill_while_writing(old.node, new).await;
    bank.fail_over(new, old.node).await;
    new.start();
    bank.assert_outcomes(&old, &[REPLAYED; 3]).await;
    bank.wait_ready().await;
    bank.assert_books("101 101 101 100", "1 2 3").await;
    let keyless = "select count(*) from keyless where n = 9 union all select n from slow";
    bank.assert_rows(keyless, &["2", "9"]).await;

    let old = bank.orphan(&[&format!("{}; delete from slow", deposit(4, 1, -30))]).await;
    bank.endpoint(bank.replace(&old).await).sql(&deposit(5, 1, 5)).await;
    kill_while_writing(old.node, old.node).await;
    bank.restart(&old, &[DISCARDED]).await;
    bank.assert_books("106 101 101 100", "1 2 3 5").await;
    bank.assert_rows(keyless, &["2", "9"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn former_primary_restarts_when_its_last_transaction_closed_its_term() {
    // A probe row would be a later transaction.
    let bank = Bank::start(3, |node| {
        node.configure("replication.probe_interval_ms", 600_000);
        node.configure("router.read_lag_max_ms", 1_200_000);
    })
    .await;
    let old = bank.primary(bank.node(1)).await;
    make_primary(&bank, bank.others(old)[0].number()).await;
    eventually("the end of the term is published", NOTICED, async || {
        let status = old.http(HttpPort::Raft, "/replication/status").await;
        let is_published = format!(
            "select local_lsn between '0/1' and '{}' from pg_replication_origin_status
             where external_id = 'synapsedb_revert'",
            status["publisher"]["confirmed_lsn"].as_str().unwrap()
        );
        old.agent_server().shows(&is_published, &["t"]).await
    })
    .await;
    // After a crash, the slot is back at a position before that transaction.
    old.kill_agent();
    old.kill_postgres();
    old.start();
    bank.wait_ready().await;
    old.sql(&deposit(1, 1, 5)).await;
    bank.assert_books("105 100 100 100", "1").await;
}
