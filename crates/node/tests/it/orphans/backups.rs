//! No restore brings back an orphan.

use std::time::SystemTime;

use synapsedb_cluster::http::api::rfc3339;

use super::DISCARDED;
use super::bank::{Bank, deposit};
use crate::backup::{done, refused, restore};

/// Backs up the primary or a follower, and returns a moment between a failover and the revert of its orphan.
async fn fail_over_after_backup(bank: &Bank, of_primary: bool) -> String {
    let primary = bank.primary(bank.node(1)).await;
    let copied = if of_primary { primary } else { bank.others(primary)[0] };
    done(bank, &["backup", "now"], &["--node", &copied.number().to_string()]);
    let old = bank.orphan(&[&deposit(1, 1, -30)]).await;
    let new = bank.replace(&old).await;
    bank.endpoint(new).sql(&deposit(2, 1, 5)).await;
    let moment = rfc3339(SystemTime::now() + std::time::Duration::from_millis(1));
    bank.restart(&old, &[DISCARDED]).await;
    bank.assert_books("105 100 100 100", "2").await;
    moment
}

#[tokio::test(flavor = "multi_thread")]
async fn recovery_to_a_time_omits_an_orphan_that_was_received_later() {
    let bank = Bank::start(3, |_| {}).await;
    let moment = fail_over_after_backup(&bank, false).await;
    done(&bank, &["restore"], &["latest", "--plan"]);
    restore(&bank, &moment).await;
    bank.assert_books("105 100 100 100", "2").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn recovery_refuses_a_time_at_which_the_copied_node_contained_orphans() {
    let bank = Bank::start(3, |_| {}).await;
    let moment = fail_over_after_backup(&bank, true).await;
    done(&bank, &["backup", "point"], &["reverted"]);
    let error = refused(&bank, &["restore"], &[&moment, "--plan"]);
    assert!(error.contains("did not accept after a failover. Restore to a time before"), "{error}");
    restore(&bank, "reverted").await;
    bank.assert_books("105 100 100 100", "2").await;
}
