//! The memory that a large value costs on each path through the agent, and its release.

use synapsedb_dev::{Cluster, Node, eventually};

use crate::bad_input::only_here;
use crate::conflicts::concurrently;
use crate::orphans::bank::{Bank, deposit};
use crate::{NOTICED, binary};

const VALUE_BYTES: u64 = 64 << 20;
/// The memory that the agents' other work may add.
const SLACK_BYTES: u64 = VALUE_BYTES / 2;

async fn cluster_with_table(nodes: u16, constraint: &str) -> Cluster {
    let cluster = binary().lay_out(nodes);
    for node in cluster.nodes() {
        // On a saturated machine, one statement with such values can take longer than the default.
        node.configure("replication.row_timeout_ms", 600_000);
    }
    cluster.start().await;
    let table = format!(
        "create function is_valid(text) returns bool language plpgsql as 'begin return true; end';
         create table t (id int primary key, title text, v text {constraint});
         alter table t alter v set storage external"
    );
    cluster.node(1).sql(&table).await;
    cluster.all_show("select count(*) from t", &["0"]).await;
    cluster
}

/// Runs `work`, during which no agent may grow by more than this many values.
async fn assert_copies(cluster: &Cluster, copies: u64, work: impl Future<Output = ()>) {
    cluster.nodes().iter().for_each(Node::reset_memory_peak);
    let before: Vec<u64> = cluster.nodes().iter().map(Node::agent_rss_bytes).collect();
    work.await;
    for (node, before) in cluster.nodes().iter().zip(before) {
        let grown = node.agent_memory().peak_bytes.saturating_sub(before);
        assert!(
            grown <= copies * VALUE_BYTES + SLACK_BYTES,
            "node {}: {grown} bytes",
            node.number()
        );
        eventually("the memory is released", NOTICED, async || {
            let kept = node.agent_rss_bytes().saturating_sub(before);
            if kept <= SLACK_BYTES { Ok(()) } else { Err(format!("{kept} bytes")) }
        })
        .await;
    }
}

async fn insert_is_in_memory_once(cluster: &Cluster) {
    assert_copies(cluster, 1, async {
        let value = format!("'it''s \\' || repeat('x', {VALUE_BYTES} - 6)");
        let insert = format!("insert into t (id, v) values (1, 'a'), (2, {value}), (3, 'b')");
        cluster.node(1).sql(&insert).await;
        cluster
            .all_show("select sum(octet_length(v)) - 2 from t", &[&VALUE_BYTES.to_string()])
            .await;
    })
    .await;
    cluster.all_show("select left(v, 7) from t where id = 2", &["it's \\x"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_value_is_in_memory_once_and_is_released() {
    let cluster = cluster_with_table(3, "").await;
    insert_is_in_memory_once(&cluster).await;
    cluster.assert_equal_rows().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_value_is_in_memory_once_in_a_table_with_user_code() {
    insert_is_in_memory_once(&cluster_with_table(2, "check (is_valid(v))").await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_conflict_of_large_values_keeps_the_losing_one_in_the_log() {
    let cluster = cluster_with_table(2, "").await;
    let insert =
        |letter| format!("insert into t values (1, '{letter}', repeat('{letter}', {VALUE_BYTES}))");
    // An agent may publish its node's value while it compares that value with the other.
    assert_copies(&cluster, 3, async {
        concurrently(&cluster, &[(1, &insert('x')), (2, &insert('y'))]).await;
        // Polling the value itself would take more CPU time than replicating it.
        cluster.all_show("select title from t", &["y"]).await;
        cluster.all_show("select right(v, 1) from t", &["y"]).await;
        cluster.all_show("select type from synapsedb.conflict", &["insert_insert"]).await;
    })
    .await;
    let logged = "select local_row -> 'id', local_row ->> 'title', octet_length(local_row ->> 'v'),
        octet_length(remote_row ->> 'v'), detail is null from synapsedb.conflict";
    assert_eq!(cluster.node(1).value(logged).await, format!("1|x|{VALUE_BYTES}|{VALUE_BYTES}|t"));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unchanged_large_value_is_fetched_for_a_concurrent_update() {
    let cluster = cluster_with_table(2, "").await;
    let length = (VALUE_BYTES + 1).to_string();
    let rows = "select title, octet_length(v) from t";
    assert_copies(&cluster, 1, async {
        cluster
            .node(1)
            .sql(&format!("insert into t values (1, 'old', repeat('x', {length}))"))
            .await;
        cluster.all_show(rows, &[&format!("old|{length}")]).await;
    })
    .await;
    assert_copies(&cluster, 2, async {
        concurrently(
            &cluster,
            &[(1, "update t set title = 'lost'"), (2, "update t set title = 'won'")],
        )
        .await;
        cluster.all_show(rows, &[&format!("won|{length}")]).await;
        let logged = "select detail, local_row ? 'title', local_row ? 'v' from synapsedb.conflict";
        cluster.all_show(logged, &["too large for local_row: v|t|f"]).await;
    })
    .await;
    cluster.all_show("select count(*) from synapsedb.quarantine", &["0"]).await;
}

/// SQL for a large value that needs quoting and has multibyte characters across any chunk boundary.
fn quoted_value() -> String {
    format!("'it''s \\' || repeat('€', {VALUE_BYTES} / 3 - 2)")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_merge_of_large_values_takes_at_most_twice_their_size() {
    let cluster = cluster_with_table(2, "").await;
    let policy = "create function merge_titles(a jsonb, b jsonb) returns jsonb language sql as
            $$ select b || jsonb_build_object('title', (a ->> 'title') || (b ->> 'title')) $$;
        select synapsedb.set_policy('t', 'function(public.merge_titles)')";
    cluster.node(1).sql(policy).await;
    let policies =
        "select policy ~ 'merge_titles' from synapsedb.policies() where relation::text = 't'";
    cluster.all_show(policies, &["t"]).await;
    let insert =
        |letter| format!("insert into t values (1, '{letter}', repeat('{letter}', {VALUE_BYTES}))");
    // There are three large values: both versions and the result.
    assert_copies(&cluster, 2 * 3, async {
        concurrently(&cluster, &[(1, &insert('x')), (2, &insert('y'))]).await;
        let rows = "select title, octet_length(v) from t";
        cluster.all_show(rows, &[&format!("xy|{VALUE_BYTES}")]).await;
        cluster.all_show("select right(v, 1) from t", &["y"]).await;
    })
    .await;
    cluster.all_show("select count(*) from synapsedb.quarantine", &["0"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_quarantined_large_value_is_retried_within_twice_its_size() {
    let cluster = cluster_with_table(2, "").await;
    let peer = cluster.node(2);
    only_here(peer, "alter table t add constraint positive check (id > 0)").await;
    // The agent may already be decoding the retried row while it still holds the quarantined change.
    assert_copies(&cluster, 2, async {
        let insert = format!("insert into t values (0, 'a', repeat('x', {VALUE_BYTES}))");
        cluster.node(1).sql(&insert).await;
        eventually("node 2 quarantines the row", NOTICED, async || {
            peer.shows("select count(*) from synapsedb.quarantine", &["1"]).await
        })
        .await;
        only_here(peer, "alter table t drop constraint positive").await;
        let id = peer.value("select id from synapsedb.quarantine").await;
        cluster.command(&["repl", "retry", &format!("2/{id}")]);
        cluster.all_show("select octet_length(v) from t", &[&VALUE_BYTES.to_string()]).await;
    })
    .await;
}

/// Waits until a query that only the agent's role may run returns this value on every node.
async fn agents_show(cluster: &Cluster, query: &str, value: &str) {
    for node in cluster.nodes() {
        eventually(query, NOTICED, async || node.agent_server().shows(query, &[value]).await).await;
    }
}

async fn bank_with_table(key: &str) -> Bank {
    let bank = Bank::start(3, |_| {}).await;
    let table = format!(
        "create table t (id int {key}, v text); alter table t alter v set storage external"
    );
    bank.node(1).sql(&table).await;
    bank.all_show("select count(*) from t", &["0"]).await;
    bank
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_keyless_orphan_is_replayed_and_reverted_within_twice_its_size() {
    let (bank, value) = (bank_with_table("").await, quoted_value());
    let old = bank.orphan(&[&format!("insert into t values (1, {value})")]).await;
    assert_copies(&bank, 2, async {
        bank.replace(&old).await;
        bank.restart(&old, &["replayed"]).await;
        agents_show(&bank, "select count(*) from synapsedb.orphan", "1").await;
    })
    .await;
    assert_eq!(old.node.agent_server().value("select count(*) from synapsedb.revert").await, "1");
    bank.all_show(&format!("select v = {value} from t"), &["t"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_orphan_is_discarded_and_exported_within_twice_its_size() {
    let (bank, value) = (bank_with_table("primary key").await, quoted_value());
    let old =
        bank.orphan(&[&format!("{}; insert into t values (1, {value})", deposit(1, 1, -30))]).await;
    assert_copies(&bank, 2, async {
        let new = bank.replace(&old).await;
        bank.endpoint(new).sql(&deposit(2, 1, 5)).await;
        bank.restart(&old, &["discarded"]).await;
        agents_show(&bank, "select count(*) from synapsedb.orphan_statement", "1").await;
        // On a saturated machine, a request can time out.
        eventually("the orphan is exported", NOTICED, async || {
            match crate::repl::run(&bank, &["orphans", "export"], &[]) {
                (_, sql, _) if sql.matches('€').count() as u64 == VALUE_BYTES / 3 - 2 => Ok(()),
                (_, _, error) => Err(error),
            }
        })
        .await;
    })
    .await;
    bank.all_show("select count(*) from t", &["0"]).await;
    let ending = format!("format(E'values (''1'',  %L);\\n', {value})");
    let stored = format!(
        "select right(statements, length(e)) = e from synapsedb.orphan_statement, {ending} e"
    );
    assert_eq!(old.node.agent_server().value(&stored).await, "t");
}
