//! Which errors of an apply worker are avoided, quarantined or retried.

use synapsedb_dev::client::words;
use synapsedb_dev::eventually;

use super::{await_rows, roles};
use crate::NOTICED;
use crate::bad_input::only_here;
use crate::orphans::bank::{Bank, Stalled, deposit, waiting_session};

const QUARANTINED: &str = "select sqlstate, count(*) from synapsedb.quarantine group by 1";

#[tokio::test(flavor = "multi_thread")]
async fn an_unreachable_foreign_server_causes_quarantine_but_a_full_disk_does_not() {
    let bank = Bank::start(3, |_| {}).await;
    let [a, b, c] = roles(&bank).await;
    only_here(c, "create extension dblink").await;
    let refused = format!(
        "perform public.dblink_connect('host=127.0.0.1 port={} dbname=absent')",
        c.server().port
    );
    // An error of the internal schema counts as the server's own.
    for (node, function, body) in
        [(b, "synapsedb.fail", "raise disk_full"), (c, "public.fail", refused.as_str())]
    {
        let trigger = format!(
            "create function {function}() returns trigger language plpgsql security definer
                set search_path = pg_catalog as $$ begin {body}; return new; end $$;
            create trigger fail before insert on public.ledger for each row execute function {function}();
            alter table public.ledger enable replica trigger fail"
        );
        only_here(node, &trigger).await;
    }
    for id in 1..=30 {
        bank.endpoint(a).sql(&deposit(id, 1, 1)).await;
    }
    let balance = "select balance from accounts where id = 1";
    await_rows(c.server(), balance, &["130"]).await;
    assert_eq!(c.rows(QUARANTINED).await, ["08001|30"]);

    let failures = async || b.metric("synapsedb_replication_apply_failures_total", "").await;
    let before = failures().await;
    eventually("the transaction is still retried", NOTICED, async || {
        let count = failures().await;
        if count >= before + 3.0 { Ok(()) } else { Err(count.to_string()) }
    })
    .await;
    assert_eq!(b.value(balance).await, "100");
    assert!(b.rows(QUARANTINED).await.is_empty());
    for node in [b, c] {
        only_here(node, "drop trigger fail on public.ledger").await;
    }
    bank.all_show("select count(*) from ledger", &["30"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn saved_outer_join_with_nulls_in_not_null_domains_causes_no_gap() {
    let cluster = crate::cluster(2).await;
    // The tables' owner has no privileges on these two domains.
    for node in cluster.nodes() {
        let domains = "create domain public.email as text not null;
            create domain public.code as int check (value is not null)";
        only_here(node, domains).await;
    }
    for sql in [
        "create domain office as email; create domain label as text check (coalesce(value, '') <> '');
         create table contact (id int primary key, e email, c code, o office, l label);
         insert into contact values (1, 'e', 1, 'o', 'l')",
        "create table report as select *, array[e], 0 as n from generate_series(1, 40) id left join contact using (id)",
        "create table keyed (id int primary key, e email, n int); insert into keyed select id, e, n from report",
        "create table large as select id, e from generate_series(1, 100000) id left join contact using (id)",
        "update report set n = 1; update keyed set n = 2",
        "delete from report where id > 2; delete from keyed where id > 2",
        "alter table keyed set unlogged",
        "alter table keyed set logged",
        "create materialized view summary as select e from keyed",
        "refresh materialized view summary",
        "update keyed set n = n + 1",
    ] {
        cluster.write_endpoint().sql(sql).await;
    }
    // On a saturated machine, a vote can time out.
    eventually("a global transaction commits", NOTICED, async || {
        let session = cluster.write_endpoint().session().await;
        let updates = "update keyed set n = 4 where n = 3; update report set n = 1";
        for sql in ["set synapsedb.commit_scope = 'all'", "begin", updates] {
            session.rows(sql).await.unwrap();
        }
        session.rows("commit").await.map(drop).map_err(|error| words(&error))
    })
    .await;
    cluster.all_show("select count(*) from keyed where n = 4", &["2"]).await;
    for node in cluster.nodes() {
        assert_eq!(node.rows("select reason from synapsedb.quarantine").await, [""; 0]);
        assert_eq!(
            node.rows("select r::text from report r order by id").await,
            ["(1,e,1,o,l,{e},1)", "(2,,,,,{NULL},1)"]
        );
        assert_eq!(node.value("select count(*) from summary where e is null").await, "1");
        assert_eq!(node.value("select count(*) from large where e is null").await, "99999");
        assert_eq!(node.server().sqlstate("select null::office").await, "23502");
        assert_eq!(node.server().sqlstate("select null::code").await, "23514");
    }
}

/// From PostgreSQL 16 on, a failed commit advances the replication origin.
#[tokio::test(flavor = "multi_thread")]
async fn transaction_whose_commit_fails_is_not_skipped() {
    let Some(cluster) = crate::cluster_on_18(2, |_| {}).await else { return };
    crate::failover::pause(&cluster).await;
    let (origin, replica) = (cluster.node(1), cluster.node(2));
    origin
        .sql(
            "create table item (id int primary key);
            create table note (item int references item initially deferred);
            create function on_item() returns trigger language plpgsql as 'begin notify items; return null; end';
            create trigger on_item after insert on item for each row execute function on_item();
            alter table item enable replica trigger on_item",
        )
        .await;
    origin.sql("insert into item values (1)").await;
    let items = "select id from item order by id";
    cluster.all_show(items, &["1"]).await;

    // A commit with NOTIFY blocks all other such commits while it waits for its quorum.
    let stalled = Stalled::new(replica).await;
    let blocker =
        replica.sql("set synchronous_commit = on; insert into note values (1); notify items");
    let cancel = async {
        waiting_session(replica, "wait_event = 'SyncRep'").await;
        origin.sql("insert into item values (2)").await;
        let committing = "application_name = 'synapsedb apply 1' and wait_event = 'object'";
        let pid = waiting_session(replica, committing).await;
        replica.agent_server().sql(&format!("select pg_cancel_backend({pid})")).await;
        origin.sql("insert into item values (3)").await;
        stalled.resume();
    };
    tokio::join!(blocker, cancel);
    cluster.all_show(items, &["1", "2", "3"]).await;

    // An ordinary deferred constraint would fail at every commit.
    let violation = "alter function public.on_item() owner to current_user;
        create or replace function public.on_item() returns trigger language plpgsql security definer
        set session_replication_role = origin as 'begin insert into public.note values (0); return null; end'";
    only_here(replica, violation).await;
    origin.sql("insert into item values (4)").await;
    await_rows(replica.server(), QUARANTINED, &["23503|1"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn orphans_keep_nulls_in_domains_and_do_not_wait_forever_for_a_foreign_server() {
    let bank = Bank::start(3, |_| {}).await;
    let [a, b, c] = roles(&bank).await;
    let tables =
        "create domain email as text not null; create domain code as int check (value is not null);
        create table contact (id int primary key, e email, c code);
        create table report (id int, e email, list email[])";
    bank.endpoint(a).sql(tables).await;
    bank.all_show("select count(*) from report", &["0"]).await;
    // This is the SQLSTATE of an unreachable foreign server.
    let trigger = "create function public.fail() returns trigger language plpgsql
            as $$ begin raise sqlstate '08001'; end $$;
        create trigger fail before insert on public.ledger for each row execute function public.fail();
        alter table public.ledger enable replica trigger fail";
    for node in [b, c] {
        only_here(node, trigger).await;
    }
    let nulls =
        "insert into contact select * from generate_series(1, 3) id left join contact using (id);
        insert into report select id, e, array[e] from contact;
        update report set id = 4 where id = 3; delete from report where id = 2";
    let old = bank.orphan(&[nulls, &deposit(1, 1, 5)]).await;
    bank.replace(&old).await;
    bank.restart(&old, &["replayed", "discarded"]).await;
    bank.assert_rows("select r::text from report r order by id", &["(1,,{NULL})", "(4,,{NULL})"])
        .await;
    bank.all_show("select count(*) from contact where e is null and c is null", &["3"]).await;
    bank.all_show(QUARANTINED, &[]).await;
    assert!(bank.command(&["orphans", "export"]).contains("ledger"));
    for node in bank.nodes() {
        assert_eq!(node.server().sqlstate("select null::email").await, "23502");
    }
}
