//! Atomic failover: a transaction through the write endpoint takes effect completely or not at all, on every node.
//!
//! An orphan is such a transaction that only the former primary had when its term ended. These tests create orphans by
//! stopping the primary's walsender before the write.

use futures_util::SinkExt as _;
use synapsedb_dev::{HttpPort, Node, eventually};

use self::bank::{BOOKS, Bank, Stalled, deposit, wait_received, waiting_session, wal_end};
use crate::NOTICED;
use crate::failover::{resume, says};

mod auto_reseed;
mod backups;
pub(crate) mod bank;
mod interrupted;
mod takeover;

const REPLAYED: &str = "replayed";
const DISCARDED: &str = "discarded";

/// The number of transactions in [`write_every_kind`].
const KINDS: usize = 11;
/// The contents of the tables that [`write_every_kind`] changes, other than accounts and ledger.
const CONTENTS: &str = "
    select string_agg(t::text, ' ' order by t::text) from keyless t
    union all select string_agg(t::text, ' ' order by id) from counters t
    union all select string_agg(t::text, ' ' order by id) from seats t
    union all select string_agg(t::text, ' ' order by id) from parents t
    union all select string_agg(t::text, ' ' order by id) from children t
    union all select string_agg(t::text, ' ' order by name) from labels t
    union all select string_agg(concat(id, title, md5(body)), ' ' order by id) from documents
    union all select count(*) || ' ' || md5(string_agg(t::text, ' ' order by id)) from wide t";

/// Commits [`KINDS`] transactions in class `local`, one for each kind of statement and table.
async fn write_every_kind(bank: &Bank, old: &Stalled<'_>) {
    let session = bank.local_session(old.node).await;
    let mut copy = std::pin::pin!(session.copy_in("copy parents from stdin").await.unwrap());
    copy.send(bytes::Bytes::from("10\n11\n")).await.unwrap();
    copy.finish().await.unwrap();
    session.execute("insert into children values (1, $1)", &[&10]).await.unwrap();
    for statement in [
        "update counters set hits = hits + 10",
        "begin",
        "update seats set seat = 'spare' where id = 1",
        "update seats set seat = 'a' where id = 2",
        "update seats set seat = 'b' where id = 1",
        "commit",
        "insert into keyless values (1, 'twice'), (4, null); update keyless set note = 'changed' where n = 2;
         delete from keyless where n = 3",
        // The stream omits a TOAST value that an update leaves unchanged.
        "update documents set title = 'second' where id = 1; update documents set body = body || 'x' where id = 2;
         delete from documents where id = 3; insert into documents values (4, 'new', repeat('long', 20000))",
        "update wide set c750 = id, c1499 = -id",
        "update parents set id = 3 where id = 2;
         update labels set name = 'A' where name = 'a'; delete from labels where name = 'b'",
        "call deposit_each(2, 3, 4)",
    ] {
        session.rows(statement).await.unwrap();
    }
}

async fn bank_with_large_tables() -> Bank {
    let bank = Bank::start(3, |_| {}).await;
    bank.node(1).sql(include_str!("orphans/large.sql")).await;
    bank
}

async fn wait_unresolved(node: &Node, count: f64) {
    eventually("the metric counts the unresolved orphans", NOTICED, async || {
        let value = node.metric("synapsedb_orphans_unresolved", "").await;
        if value == count { Ok(()) } else { Err(format!("it is {value} instead of {count}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn conflicting_orphan_is_discarded_in_either_arrival_order_and_reported() {
    let bank = Bank::start(3, |_| {}).await;
    let old = bank.orphan(&[&format!("{}; {}", deposit(1, 1, -30), deposit(2, 2, 30))]).await;
    let end = wal_end(old.node).await;
    let new = bank.replace(&old).await;
    let third = *bank.others(old.node).iter().find(|node| node.number() != new.number()).unwrap();

    // The new primary has its own transaction first, and the third node has the orphan first.
    new.pause_decoding().await;
    bank.local_session(new).await.rows(&deposit(3, 1, 5)).await.unwrap();
    old.node.start();
    wait_received(third, old.node, end).await;
    assert_eq!(third.rows(BOOKS).await, ["100 100 100 100", ""]);
    new.resume_decoding().await;
    eventually("the former primary is ready", NOTICED, async || old.node.ready().await).await;
    assert_eq!(old.node.value("select count(*) from ledger where id < 3").await, "0");
    assert_eq!(old.node.value("select count(*) from synapsedb.conflict").await, "0");
    bank.assert_outcomes(&old, &[DISCARDED]).await;
    bank.assert_books("105 100 100 100", "3").await;

    says(&bank, &["status"], "synapsedb orphans").await;
    for node in bank.nodes() {
        wait_unresolved(node, 1.0).await;
    }
    let list = |code| -> serde_json::Value {
        let output = bank.binary().run(&[
            "orphans",
            "ls",
            "--json",
            "--data",
            bank.data().to_str().unwrap(),
        ]);
        assert_eq!(output.status.code(), Some(code), "{output:?}");
        serde_json::from_slice(&output.stdout).unwrap()
    };
    let listed = list(3);
    let [orphan] = &listed["orphans"].as_array().unwrap()[..] else { panic!("{listed}") };
    assert_eq!(orphan["node"], old.node.number(), "{orphan}");
    assert_eq!(orphan["acknowledged"], true, "{orphan}");
    assert_eq!(orphan["outcome"], DISCARDED, "{orphan}");
    assert!(orphan["reason"].as_str().unwrap().contains("accounts"), "{orphan}");
    let id = orphan["id"].as_str().unwrap();
    says(&bank, &["orphans", "ls"], id).await;

    // The exported SQL writes the rows as the orphan left them.
    bank.endpoint(new).sql(&bank.command(&["orphans", "export", id])).await;
    bank.assert_rows("select balance from accounts where id = 2", &["130"]).await;
    bank.assert_rows("select id from ledger order by id", &["1", "2", "3"]).await;
    bank.command(&["orphans", "dismiss", id]);
    for node in bank.nodes() {
        wait_unresolved(node, 0.0).await;
    }
    assert_eq!(list(0)["orphans"], serde_json::json!([]));
    resume(&bank).await;
    says(&bank, &["status"], "HEALTHY").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn acknowledged_orphans_of_every_kind_are_replayed() {
    let bank = bank_with_large_tables().await;
    let old = bank.stall_primary().await;
    write_every_kind(&bank, &old).await;
    let written = old.node.rows(CONTENTS).await;
    let new = bank.replace(&old).await;
    old.node.kill_postgres();
    assert_eq!(new.rows(BOOKS).await, ["100 100 100 100", ""]);
    bank.endpoint(new).sql(&deposit(1, 1, 5)).await;
    bank.restart(&old, &[REPLAYED; KINDS]).await;
    bank.assert_books("105 101 101 101", "1 102 103 104").await;
    bank.assert_rows(CONTENTS, &written).await;
    assert_eq!(new.metric("synapsedb_orphans_unresolved", "").await, 0.0);
    eventually("the ended term is pruned, so that spools are trimmed again", NOTICED, async || {
        let terms = new.http(HttpPort::Raft, "/raft/status").await["state"]["terms"]["list"].take();
        if terms.as_array().unwrap().len() == 1 { Ok(()) } else { Err(terms.to_string()) }
    })
    .await;

    // The former primary applies later changes of the replayed rows.
    bank.endpoint(new)
        .sql("update counters set hits = hits + 1; delete from keyless where n = 1")
        .await;
    let later = "select hits from counters union all select count(*) from keyless";
    bank.assert_rows(later, &["11", "2"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn discarded_orphans_of_every_kind_are_reverted_with_dependent_direct_writes() {
    let bank = bank_with_large_tables().await;
    let before = bank.node(1).rows(CONTENTS).await;
    let old = bank.orphan(&[&deposit(1, 1, -30)]).await;
    write_every_kind(&bank, &old).await;
    // Of two direct writes, the one that changes a row of an orphan is an orphan too.
    old.node
        .sql("update ledger set amount = -31 where id = 1; insert into ledger values (8, 1, 1)")
        .await;
    old.node.sql("insert into ledger values (9, 4, 0)").await;
    let new = bank.replace(&old).await;
    bank.endpoint(new).sql(&deposit(2, 1, 5)).await;
    bank.restart(&old, &[DISCARDED; KINDS + 2]).await;
    bank.assert_books("105 100 100 100", "2 9").await;
    bank.assert_rows(CONTENTS, &before).await;

    // TRUNCATE is never replayed, and the former primary gets the truncated rows back.
    let old = bank
        .orphan(&["truncate ledger, keyless; update accounts set balance = 0 where id = 1"])
        .await;
    let new = bank.replace(&old).await;
    bank.endpoint(new).sql(&deposit(3, 2, 7)).await;
    bank.restart(&old, &[DISCARDED]).await;
    bank.assert_books("105 107 100 100", "2 3 9").await;
    bank.assert_rows(CONTENTS, &before).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn replay_stops_at_the_first_conflict_of_any_kind() {
    let bank = Bank::start(3, |_| {}).await;
    // Each transaction of a procedure counts separately.
    let old = bank.orphan(&["call deposit_each(1, 2, 3)"]).await;
    bank.endpoint(bank.replace(&old).await).sql(&deposit(1, 2, 5)).await;
    bank.restart(&old, &[REPLAYED, DISCARDED, DISCARDED]).await;
    bank.assert_books("101 105 100 100", "1 101").await;

    for (orphan, rival, query, rows) in [
        (
            "insert into children values (1, 1)",
            "delete from parents where id = 1",
            "select id from parents union all select parent from children",
            &["2"][..],
        ),
        (
            "insert into seats values (3, 'c')",
            "insert into seats values (4, 'c')",
            "select id from seats order by id",
            &["1", "2", "4"],
        ),
        (
            "update keyless set note = 'orphan' where n = 2",
            "update keyless set note = 'rival' where n = 2",
            "select note from keyless where n = 2",
            &["rival"],
        ),
        (
            "update counters set hits = hits + 10",
            "update counters set hits = hits + 1",
            "select hits from counters",
            &["1"],
        ),
    ] {
        let old = bank.orphan(&[&format!("{}; {orphan}", deposit(2, 4, 50))]).await;
        bank.endpoint(bank.replace(&old).await).sql(rival).await;
        bank.restart(&old, &[DISCARDED]).await;
        bank.assert_books("101 105 100 100", "1 101").await;
        bank.assert_rows(query, rows).await;
    }
}

/// Commits in class `quorum` on a stalled primary and cancels the wait: the client must not receive "committed".
async fn cancel_quorum_wait(bank: &Bank, old: &Stalled<'_>, sql: &str) {
    let session = bank.endpoint(old.node).session().await;
    let (result, ()) = tokio::join!(session.rows(sql), async {
        let pid = waiting_session(old.node, WAITS_FOR_QUORUM).await;
        old.node.agent_server().sql(&format!("select pg_cancel_backend({pid})")).await;
    });
    assert_eq!(result.unwrap_err().code().unwrap().code(), "08007");
}

const WAITS_FOR_QUORUM: &str = "wait_event = 'SyncRep' and usename = 'synapsedb'";

#[tokio::test(flavor = "multi_thread")]
async fn quorum_orphan_is_discarded_together_with_its_readers() {
    let bank = Bank::start(3, |_| {}).await;
    // No client was notified that this transaction committed, so it is discarded even without a conflict.
    let old = bank.stall_primary().await;
    let session = bank.endpoint(old.node).session().await;
    let transaction = deposit(1, 1, -30);
    let (result, new) = tokio::join!(session.rows(&transaction), async {
        waiting_session(old.node, WAITS_FOR_QUORUM).await;
        bank.replace(&old).await
    });
    result.unwrap_err();
    bank.restart(&old, &[DISCARDED]).await;
    bank.assert_books("100 100 100 100", "").await;
    assert_eq!(new.agent_server().value("select acknowledged from synapsedb.orphan").await, "f");
    assert_eq!(new.metric("synapsedb_orphans_unresolved", "").await, 0.0);

    // A transaction in class local has read one whose wait was cancelled, so it is discarded too, and reported.
    let old = bank.stall_primary().await;
    cancel_quorum_wait(&bank, &old, &deposit(2, 1, -30)).await;
    let reader = "insert into ledger select id + 1, 4, 0 from ledger where id = 2";
    bank.local_session(old.node).await.rows(reader).await.unwrap();
    let new = bank.replace(&old).await;
    bank.restart(&old, &[DISCARDED, DISCARDED]).await;
    bank.assert_books("100 100 100 100", "").await;
    wait_unresolved(new, 1.0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn former_primary_with_orphaned_ddl_is_not_ready_until_reseeded() {
    let bank = Bank::start(3, |node| node.configure("replication.auto_reseed", false)).await;
    let old =
        bank.orphan(&["alter table accounts add column owner text", &deposit(1, 1, -30)]).await;
    let new = bank.replace(&old).await;
    bank.endpoint(new).sql(&deposit(2, 2, 5)).await;
    old.node.start();
    bank.assert_outcomes(&old, &[DISCARDED, DISCARDED]).await;
    says(&bank, &["status"], "synapsedb node reseed").await;
    old.node.ready().await.unwrap_err();

    old.node.stop();
    let (node, source) = (old.node.number().to_string(), new.number().to_string());
    bank.command(&["node", "reseed", &node, "--yes", "--source", &source, "--timeout", "120"]);
    old.node.start();
    bank.wait_ready().await;
    bank.assert_books("100 105 100 100", "2").await;
    bank.assert_rows("select * from accounts where id = 1", &["1|100"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn direct_write_that_arrives_after_the_revert_is_resolved_as_on_the_other_nodes() {
    let bank = Bank::start(3, |_| {}).await;
    let old = bank.stall_primary().await;
    let third = bank.others(old.node)[1];
    bank.command(&["node", "drain", &third.number().to_string()]);
    third.pause_decoding().await;
    third
        .sql("update accounts set balance = 7 where id < 4; update counters set hits = hits + 1")
        .await;
    let orphan = "update accounts set balance = 0 where id < 3; delete from accounts where id = 3;
        update counters set hits = hits + 10";
    bank.local_session(old.node).await.rows(orphan).await.unwrap();
    let new = bank.replace(&old).await;
    bank.endpoint(new).sql(&deposit(1, 1, 5)).await;
    old.node.start();
    eventually("the former primary has reverted its orphan", NOTICED, async || {
        old.node.shows(BOOKS, &["105 100 100 100", "1"]).await
    })
    .await;

    // The direct write loses to the new primary's later one, but not to the orphan.
    third.resume_decoding().await;
    bank.assert_books("105 7 7 100", "1").await;
    bank.assert_rows("select hits from counters", &["1"]).await;
}
