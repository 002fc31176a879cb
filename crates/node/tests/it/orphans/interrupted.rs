//! Nodes that fail while orphans are replayed or reverted.

use synapsedb_dev::Node;

use super::bank::{Bank, deposit, waiting_session};
use super::{DISCARDED, REPLAYED};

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
