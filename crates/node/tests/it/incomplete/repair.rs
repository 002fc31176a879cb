//! Automatic repair copies only the rows of quarantined changes, and every repair keeps the rows that it replaces.

use synapsedb_dev::eventually;

use super::{ACCEPT, REJECT, await_incomplete, await_rows, await_suspect, repair_from, roles};
use crate::NOTICED;
use crate::bad_input::only_here;
use crate::orphans::bank::Bank;
use crate::verify::spoil;

const COUNT: &str = "select count(*) from ledger";
const REPAIRED: &str = "select count(*) from synapsedb.conflict where type = 'repair'";

/// A cluster with 20 ledger entries, and without background verification.
async fn start() -> Bank {
    let bank = Bank::start(3, |node| {
        node.configure("replication.verify.background_percent", 0);
        node.configure("replication.conflict_rows_max", 5);
    })
    .await;
    bank.node(1).sql("insert into ledger select g, 1, 1 from generate_series(1, 20) g").await;
    bank.all_show(COUNT, &["20"]).await;
    bank
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_that_the_primary_has_lost_survive_the_repair_of_a_replica() {
    let bank = start().await;
    let [a, b, c] = roles(&bank).await;
    only_here(c, REJECT).await;
    bank.endpoint(a).sql("insert into ledger values (21, 1, 70)").await;
    await_incomplete(a, &[c]).await;
    spoil(a, "delete from ledger where id <= 10").await;
    only_here(c, ACCEPT).await;
    await_incomplete(a, &[]).await;
    assert_eq!(
        [a.value(COUNT).await, b.value(COUNT).await, c.value(COUNT).await],
        ["11", "21", "21"]
    );
    assert_eq!(c.value(&format!("{REPAIRED} and key->>'id' <> '21'")).await, "0");

    // The primary loses a quarantined row itself, so the complete nodes disagree on that row.
    only_here(c, REJECT).await;
    bank.endpoint(a).sql("update ledger set amount = 60 where id = 11").await;
    await_incomplete(a, &[c]).await;
    spoil(a, "delete from ledger where id = 11").await;
    only_here(c, ACCEPT).await;
    await_incomplete(a, &[]).await;
    assert_eq!(c.rows("select amount from ledger where id = 11").await, ["60"]);

    // The only complete node loses a quarantined row.
    for node in [b, c] {
        only_here(node, REJECT).await;
    }
    bank.endpoint(a).sql("update ledger set amount = 80 where id = 12").await;
    await_incomplete(a, &[b, c]).await;
    spoil(a, "delete from ledger where id = 12").await;
    for node in [b, c] {
        only_here(node, ACCEPT).await;
    }
    for node in [b, c] {
        await_rows(node, "select amount from ledger where id = 12", &["80"]).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn differences_outside_a_gap_need_a_manual_repair_that_logs_all_replaced_rows() {
    let bank = start().await;
    let [a, _, c] = roles(&bank).await;
    spoil(c, "insert into ledger select g, 1, 1 from generate_series(101, 130) g").await;
    only_here(c, REJECT).await;
    bank.endpoint(a).sql("update ledger set id = 21, amount = 70 where id = 1").await;
    await_incomplete(a, &[c]).await;
    only_here(c, ACCEPT).await;
    await_rows(c, "select id from ledger where id in (1, 21)", &["21"]).await;
    await_incomplete(a, &[c]).await;
    assert_eq!(c.value(COUNT).await, "50");
    repair_from(&bank, a);
    await_incomplete(a, &[]).await;
    c.agent_server()
        .sql("insert into synapsedb.conflict (type) select 'filler' from generate_series(1, 9)")
        .await;
    eventually("the conflict log is trimmed", NOTICED, async || {
        c.sql("update accounts set balance = balance").await;
        c.shows("select count(*) from synapsedb.conflict where type = 'filler'", &["5"]).await
    })
    .await;
    assert_eq!(c.value(&format!("{REPAIRED} and (local_row->>'id')::int > 100")).await, "30");
}

#[tokio::test(flavor = "multi_thread")]
async fn keyless_rows_are_repaired_after_updates_that_found_no_row() {
    let bank = start().await;
    let ([a, b, _], endpoint) = (roles(&bank).await, bank.endpoint(bank.node(1)));
    endpoint.sql("create table log (n int, at timestamptz default now(), f float8 default random(), note text,
        twice int generated always as (2 * n) stored)").await;
    bank.all_show("select count(*) from log", &["0"]).await;
    // The constraint remains, so no retry can succeed.
    only_here(b, "alter table log add check (n < 50)").await;
    for sql in [
        "insert into log values (1), (60); insert into log select 70 from generate_series(1, 20)",
        "update log set n = 61 where n = 60",
        "update log set n = 2 where n = 61",
        "update log set n = 3 where n = 70",
        "alter table log add added int default 1",
    ] {
        endpoint.sql(sql).await;
    }
    await_rows(b, "select sum(n), sum(added) from log", &["63|22"]).await;
    await_incomplete(a, &[]).await;
    bank.assert_equal_rows().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn quarantined_truncate_and_a_renamed_keyless_column_are_repaired() {
    let bank = start().await;
    let ([a, b, _], endpoint) = (roles(&bank).await, bank.endpoint(bank.node(1)));
    only_here(b, "alter table keyless add constraint small check (n < 50)").await;
    for sql in [
        "create function deny() returns trigger language plpgsql as 'begin raise check_violation; end';
        create trigger deny before truncate on ledger execute function deny();
        alter table ledger enable replica trigger deny",
        "truncate ledger",
        "insert into ledger values (1, 2, 2), (30, 2, 2); insert into keyless values (60, 'new')",
        "alter table keyless rename note to remark",
    ] {
        endpoint.sql(sql).await;
    }
    await_rows(b, "select count(remark) from keyless", &["4"]).await;
    only_here(b, "alter table keyless drop constraint small").await;
    bank.assert_rows(COUNT, &["2"]).await;
    await_incomplete(a, &[]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn difference_recorded_as_a_gap_by_an_earlier_release_only_marks_the_node_suspect() {
    let bank = start().await;
    let [a, b, _] = roles(&bank).await;
    spoil(
        b,
        "insert into ledger values (99, 1, 1); insert into synapsedb.table_gap
        values (1, 'ledger'::regclass, 'public', 'ledger', 'different', true)",
    )
    .await;
    b.kill_agent();
    b.start();
    await_suspect(a, &[b]).await;
    await_incomplete(a, &[]).await;
    assert_eq!(b.value(COUNT).await, "21");
    repair_from(&bank, b);
    await_suspect(a, &[]).await;
}
