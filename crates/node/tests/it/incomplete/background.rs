//! Background verification finds differences without any command.

use super::{await_incomplete, await_status, roles};
use crate::bad_input::only_here;
use crate::orphans::bank::Bank;
use crate::verify::spoil;

#[tokio::test(flavor = "multi_thread")]
async fn rows_changed_on_one_peer_are_reported_and_repaired() {
    let bank = Bank::start(3, |node| {
        node.configure("replication.verify.background_percent", 100);
        node.configure("replication.verify.background_interval_ms", 0);
        node.configure("replication.verify.rows_per_range", 40);
    })
    .await;
    let [a, b, c] = roles(&bank).await;
    bank.endpoint(a).sql("create extension citext; create extension ltree; create type pair as (x int, y text);
        create table paths (tenant int, path ltree, name citext, n int, primary key (tenant, path, name));
        insert into paths select g % 2, ('p.' || g % 7)::ltree, chr(65 + g % 3 / 2 * 32 + g % 26) || g, g
            from generate_series(1, 200) g;
        create table pairs (k pair primary key, n int);
        insert into pairs select (g, null)::pair, g from generate_series(1, 100) g;
        create table log (n int); insert into log select g % 10 from generate_series(1, 100) g").await;
    bank.all_show("select count(*) from log", &["100"]).await;
    let report: serde_json::Value =
        serde_json::from_str(&bank.command(&["verify", "paths", "-o", "json"])).unwrap();
    assert_eq!(report["tables"][0]["rows"], 200);
    spoil(
        b,
        "update paths set n = 0 where n in (3, 150); delete from pairs where n = 90;
        delete from log where n = 1; insert into log values (2), (77)",
    )
    .await;
    let sums = "select sum(n) from paths union all select sum(n) from pairs union all select sum(n) from log";
    bank.assert_rows(sums, &["20100", "5050", "450"]).await;
    await_status(&bank, "last difference: public.").await;
    crate::failover::resume(&bank).await;
    await_status(&bank, "HEALTHY").await;

    // The primary is in the minority, so nothing is overwritten until the operator has chosen.
    spoil(a, "delete from pairs where n = 1").await;
    await_incomplete(a, &[b, c]).await;
    await_status(&bank, "Choose the correct node").await;
    bank.command(&["verify", "pairs", "--repair", "--from", &b.number().to_string(), "--yes"]);
    await_incomplete(a, &[]).await;
    bank.assert_rows(sums, &["20100", "5050", "450"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rewritten_table_is_verified_before_the_next_pass_which_survives_a_restart() {
    let bank = Bank::start(3, |node| {
        node.configure("replication.verify.background_percent", 100);
        node.configure("replication.verify.background_interval_ms", 3_600_000);
    })
    .await;
    await_status(&bank, "last full pass").await;
    let [a, b, _] = roles(&bank).await;
    let function = |factor| {
        format!(
            "create or replace function gross(int) returns int language sql immutable return $1 * {factor}"
        )
    };
    bank.endpoint(a).sql(&function(2)).await;
    bank.all_show("select gross(1)", &["2"]).await;
    only_here(b, &function(3)).await;
    bank.endpoint(a).sql("create table prices (net int primary key, total int generated always as (gross(net)) stored);
        insert into prices values (1)").await;
    await_incomplete(a, &[b]).await;
    only_here(b, &function(2)).await;
    await_incomplete(a, &[]).await;
    assert_eq!(b.value("select total from prices").await, "2");
    bank.nodes().iter().for_each(|node| node.kill_agent());
    bank.nodes().iter().for_each(|node| node.start());
    await_status(&bank, "s ago; last difference: public.prices").await;
}
