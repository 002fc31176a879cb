//! Every transaction that writes through the write or split endpoint is marked in the WAL, transparently to clients.
//!
//! The steps write the value `exact` where the transaction must contain a marker, and `bracket` where it must commit
//! inside a bracket.

use synapsedb_dev::client::Server;
use synapsedb_dev::{Cluster, eventually};

use super::markers::{TABLES, batch, batches};
use super::script::{Part, Step, bind_to, execute, parse, q, raw, same_in, sync, until, x};
use super::wire::{Wire, needs_sync_before_query};
use crate::failover::says;
use crate::{NOTICED, binary};

const ROUTINES: &str = "create table t (v text);
    create function put(text) returns void language sql as 'insert into t values ($1)';
    create procedure twice() language plpgsql as
        $$ begin insert into t values ('bracket'); commit; insert into t values ('bracket'); end $$;
    create function warn() returns trigger language plpgsql as $$ begin raise warning 'late'; return null; end $$;
    create constraint trigger warn after insert on children initially deferred for each row execute function warn()";
const EXACT: &str = "insert into t values ('exact')";
const BRACKET: &str = "insert into t values ('bracket')";
/// Objects through which a query writes without naming a function.
const HIDDEN_WRITES: &str = "create function hidden(t) returns int language sql as
        $$ insert into t values ('exact') returning 1 $$;
    create view writing as select hidden(null)";

/// The objects to create, the steps, and how many rows with each value they commit.
struct Script(String, Vec<Step>, (usize, usize));

fn all_protocols(first: &str) -> Script {
    let steps = [vec![q(first)], autocommit_queries(), copies(), internal_commits(), pipelines()];
    Script(ROUTINES.to_owned(), steps.into_iter().flatten().collect(), (29, 15))
}

fn query(sql: &str) -> Part {
    raw(b'Q', &[sql.as_bytes(), b"\0"].concat())
}

fn autocommit_queries() -> Vec<Step> {
    vec![
        q(EXACT).shows(&["C INSERT 0 1", "Z I"]),
        q("select put('exact'), set_config('timezone', 'Asia/Tokyo', false)"),
        q(&format!("{EXACT}; select 1; do $$ begin raise notice 'n'; end $$; {EXACT} returning v")),
        q("do $$ begin insert into t values ('exact'); end $$"),
        q("select ('exact'::text).put"),
        q("create table made as select 'exact' as v"),
        // The router prepares this statement again on the connection that executes it.
        x([parse("put", EXACT), sync()]),
        q("execute put").shows(&["C INSERT 0 1", "Z I"]),
        // Errors in the statement, in a later statement and at the commit.
        q("insert into t values (nothing)"),
        q(&format!("{EXACT}; select 1 / 0")),
        q("insert into children values (1, 77)").shows(&["Z I"]),
        q("insert into children values (1, 1)"),
        q("set client_min_messages = error"),
        q("insert into children values (2, 1)"),
        batches(&["insert into children values (3, 1)"]),
        q("reset client_min_messages"),
        q("select * from audit"),
        // These behave differently in a transaction block.
        q("vacuum t"),
        q("lock t"),
        q(&format!("{EXACT}; savepoint a")),
        q("select pg_current_xact_id_if_assigned(), quote_ident('read')").shows(&["D NULL|read"]),
        x([query(EXACT), query("selec put(1)"), query(EXACT)]),
    ]
}

fn copies() -> Vec<Step> {
    let data = || [raw(b'd', b"exact\n"), raw(b'c', b"")];
    vec![
        until(b'G', [query("copy t from stdin")]),
        x(data()).shows(&["C COPY 1", "Z I"]),
        x([query("copy t from stdin")].into_iter().chain(data()).chain([query(EXACT)])),
        until(b'G', [query("copy items from stdin")]),
        x([raw(b'd', b"malformed\n")]).shows(&["Z I"]),
        x([raw(b'c', b""), query(EXACT)]),
        until(b'G', batch("copy t from stdin").into_iter().chain([sync()])),
        x(data().into_iter().chain([sync()])).shows(&["C COPY 1", "Z I"]),
        x(batch("copy missing from stdin")
            .into_iter()
            .chain([sync()])
            .chain(data())
            .chain([sync()])),
    ]
}

fn pipelines() -> Vec<Step> {
    let separately = |texts: &[&str]| {
        x(texts.iter().flat_map(|text| batch(text).into_iter().chain([sync()])).collect::<Vec<_>>())
    };
    vec![
        batches(&["select put('exact')"]),
        batches(&["create table made_too as select 'exact' as v"]),
        batches(&["begin", EXACT, "commit", EXACT, "commit", EXACT]),
        batches(&[EXACT, "deallocate all"]),
        separately(&[EXACT, EXACT, "begin", EXACT, "commit", EXACT]),
        separately(&["begin", EXACT, "select 1 / 0", "commit"]).shows(&["C ROLLBACK", "Z I"]),
        x([query("begin"), query(EXACT), query("commit and chain"), query(EXACT), query("end")]),
        q("begin"),
        x([
            parse("end", "commit"),
            bind_to("c", "end", &[]),
            parse("", EXACT),
            bind_to("p", "", &[]),
            execute("p", 0),
            execute("c", 0),
            sync(),
        ]),
        q(&format!("begin; {EXACT}")),
        q("commit"),
    ]
}

fn internal_commits() -> Vec<Step> {
    vec![
        q(&format!("begin isolation level serializable; {BRACKET}; commit; {BRACKET}")),
        q(&format!("begin; {BRACKET}")),
        q("select 1; commit"),
        q("call twice()").shows(&["C CALL", "Z I"]),
        batches(&["call twice()"]).shows(&["C CALL", "Z I"]),
        // The response to the first request arrives while the second is incomplete.
        x(batch("select 1")
            .into_iter()
            .chain([sync()])
            .chain(batch("do $$ begin commit; raise 'failed'; end $$"))
            .chain(batch("create table u ()"))
            .chain([sync()])),
        q("do $$ begin insert into t values ('bracket'); commit; raise 'failed'; end $$"),
        x(batch(BRACKET)
            .into_iter()
            .chain(needs_sync_before_query().then(sync))
            .chain([query(BRACKET)])),
        q(&format!("insert into t values ('bracket') -- {}", "x".repeat(2 << 20))),
        q("create index concurrently on t (v)").shows(&["C CREATE INDEX"]),
        batches(&["create index concurrently on t (v)"]).shows(&["C CREATE INDEX"]),
        q("begin"),
        q("set transaction isolation level serializable; select quote_ident('a'); commit"),
        // The session's own connection cannot open these brackets.
        q("begin"),
        q(&format!("set transaction isolation level serializable; {BRACKET}; commit")),
        q("begin"),
        q(&format!("begin; lock t; {BRACKET}; commit")),
        q("begin; select 1 / 0").shows(&["Z E"]),
        q(&format!("rollback; {BRACKET}")).shows(&["C INSERT 0 1", "Z I"]),
        q("begin; savepoint a; select 1 / 0").shows(&["Z E"]),
        x([query(&format!("rollback to a; {BRACKET}; commit")), query("select 1")]),
    ]
}

/// Runs the steps directly and through `endpoint`, compares the responses, and checks the WAL.
async fn check(cluster: &Cluster, name: &str, endpoint: Server, script: Script) {
    let Script(objects, steps, expected) = script;
    let (node, agent) = (cluster.node(1), cluster.node(1).agent_server());
    let (direct, routed) = (format!("{name}_direct"), format!("{name}_routed"));
    for schema in [&direct, &routed] {
        node.sql(&format!(
            "create schema {schema}; set search_path = {schema}; {TABLES}; {objects}"
        ))
        .await;
    }
    agent.sql("select pg_create_logical_replication_slot('marks', 'test_decoding')").await;
    same_in(&agent, (&direct, node.server().clone()), (&routed, endpoint), &steps).await;
    // No bracket is left open that would enclose this transaction.
    node.sql(&format!("insert into {direct}.t values ('last')")).await;
    let lines = agent
        .rows("select left(data, 300) from pg_logical_slot_get_changes('marks', null, null)")
        .await;
    agent.sql("select pg_drop_replication_slot('marks')").await;

    let (mut brackets, mut transaction, mut counts) = (0, Vec::new(), (0, 0));
    for line in &lines {
        if line.contains("prefix: synapsedb.bracket") {
            brackets += if line.contains("content:open") { 1 } else { -1 };
        } else if line.starts_with("COMMIT") {
            let count = |prefix: &str, part: &str| {
                let matches = |line: &&&String| line.starts_with(prefix) && line.contains(part);
                transaction.iter().filter(matches).count()
            };
            let is_marked =
                count("message: transactional: 1 prefix: synapsedb.endpoint", ":local") > 0;
            let table = format!("table {routed}.");
            let (exact, bracketed) = (count(&table, "'exact'"), count(&table, "'bracket'"));
            assert!(is_marked || exact == 0, "not marked: {transaction:#?}");
            assert!(is_marked || brackets > 0 || count(&table, "") == 0, "{transaction:#?}");
            let is_direct = count(&format!("table {direct}."), "") > 0;
            assert!(!is_direct || !is_marked && brackets == 0, "marked: {transaction:#?}");
            counts = (counts.0 + exact, counts.1 + bracketed);
            transaction.clear();
        } else {
            transaction.push(line);
        }
    }
    assert_eq!(counts, expected, "{name}");
}

#[tokio::test(flavor = "multi_thread")]
async fn pooled_and_pinned_writes_are_marked() {
    let cluster = binary().lay_out(1);
    cluster.switch_split_on();
    cluster.start().await;
    check(&cluster, "write", cluster.write_endpoint(), all_protocols("select 1")).await;
    check(&cluster, "split", cluster.split_endpoint(), all_protocols("select 1")).await;
    check(&cluster, "pinned", cluster.write_endpoint(), all_protocols("create temp table pin ()"))
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_are_marked_in_session_pooling_without_outcome_markers() {
    let cluster = binary().lay_out(1);
    cluster.node(1).configure("router.pool_mode", "session");
    cluster.node(1).configure("router.resolve_commits", false);
    cluster.start().await;
    check(&cluster, "session", cluster.write_endpoint(), all_protocols("select 1")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn queries_that_write_without_naming_a_function_are_marked() {
    let cluster = binary().lay_out(1);
    cluster.start().await;
    let steps = vec![
        // Outlasts the period after DDL in which all queries are marked.
        q("select from pg_sleep(3)"),
        q("table writing"),
        batches(&["select * from writing"]),
        q("begin"),
        q("select * from writing"),
        q("commit"),
        q("select t.hidden from t limit 1"),
    ];
    let script = Script(format!("{ROUTINES}; {HIDDEN_WRITES}"), steps, (4, 0));
    check(&cluster, "hidden", cluster.write_endpoint(), script).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn status_warns_while_markers_are_forbidden() {
    let cluster = binary().lay_out(1);
    cluster.start().await;
    let (agent, function) = (cluster.node(1).agent_server(), "pg_logical_emit_message");
    let each = |command: &str| {
        format!(
            "do $$ declare f regprocedure; begin for f in select oid from pg_proc where proname = '{function}' loop
             execute format('{command}', f); end loop; end $$"
        )
    };
    agent.sql(&each("revoke all on function %s from public")).await;
    says(&cluster, &["status"], &format!("GRANT EXECUTE ON FUNCTION {function}")).await;
    cluster.write_endpoint().sql("create table t (); insert into t default values").await;
    agent.sql(&each("grant all on function %s to public")).await;
    says(&cluster, &["status"], "HEALTHY").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_bracket_of_an_ended_session_expires_after_a_restart() {
    let cluster = binary().lay_out(1);
    cluster.start().await;
    let node = cluster.node(1);
    let recorded_as_open = async |expected: bool| {
        eventually("the publisher records the bracket", NOTICED, async || {
            let text = std::fs::read_to_string(node.folder().join("spool/1-1/brackets"));
            let text = text.unwrap_or_default().lines().next().unwrap_or_default().to_owned();
            let matches = text.contains("pid") && text.contains("\"end\":null") == expected;
            if matches { Ok(()) } else { Err(text) }
        })
        .await;
    };
    let (mut wire, _) = Wire::login(&cluster.write_endpoint(), &[]).await;
    wire.send(&q("do $$ begin commit; perform pg_sleep(600); end $$").into_bytes()).await;
    recorded_as_open(true).await;
    let sleeps = "select count(*) from pg_stat_activity where wait_event = 'PgSleep'";
    eventually("the session sleeps", NOTICED, async || {
        node.agent_server().shows(sleeps, &["1"]).await
    })
    .await;
    // The stream resumes after this transaction, and so after the message that opened the bracket.
    node.sql("set synchronous_commit = on; create table later (v int)").await;
    node.kill_agent();
    node.start();
    let end = "select pg_terminate_backend(pid) from pg_stat_activity where wait_event = 'PgSleep'";
    node.agent_server().sql(end).await;
    recorded_as_open(false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deferred_trigger_sees_the_statement_of_the_client() {
    let cluster = crate::shared().await;
    let schema = "create table audited (id int primary key); create table audit (query text);
        create function audit() returns trigger language plpgsql as $$ begin
            insert into audit values (current_query()); return null; end $$;
        create constraint trigger audit after insert on audited initially deferred
            for each row execute function audit()";
    cluster.write_endpoint().sql(schema).await;
    let (mut wire, _) = Wire::login(&cluster.write_endpoint(), &[]).await;
    let insert = "insert into audited values (1)";
    assert_eq!(wire.query(insert).await, ["C INSERT 0 1", "Z I"]);
    cluster.all_show("select query from audit", &[insert]).await;
    let unknown = "do $$ begin execute lower('SELECT 1'); end $$";
    assert_eq!(wire.query(unknown).await, ["C DO", "Z I"]);
    let later = "insert into audited values (2)";
    assert_eq!(wire.query(later).await, ["C INSERT 0 1", "Z I"]);
    cluster.all_show("select query from audit order by 1", &[insert, later]).await;
    // A commit scope that unknown code has set still applies.
    let hidden = "do $$ begin execute reverse('ytirojam = epocs_timmoc.bdespanys tes'); end $$";
    assert_eq!(wire.query(hidden).await, ["C DO", "Z I"]);
    assert_eq!(wire.query("insert into audited values (3)").await, ["C INSERT 0 1", "Z I"]);
    let query = "select count(*) from audit where query ~ 'values .3.'";
    assert_eq!(wire.value(query).await, "0", "the commit was not intercepted");
}
