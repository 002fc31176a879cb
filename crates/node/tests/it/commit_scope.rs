//! `synapsedb.commit_scope` in the router: every way to commit either takes a vote or is refused, and the client
//! receives what a server would send.

use std::ops::Deref;

use synapsedb_dev::client::Server;
use synapsedb_dev::{Cluster, eventually, transactions};
use tokio::sync::Notify;

use crate::router_transparency::script::{
    Part, Step, bind, bind_to, describe, execute, parse, q, raw, run, sync, x,
};
use crate::router_transparency::wire::{Wire, cancel};
use crate::{NOTICED, binary};

const MAJORITY: [(&str, &str); 1] = [("options", "-c synapsedb.commit_scope=majority")];
const ON_NODE_2: [(&str, &str); 1] = [("options", "-c synapsedb.route=node:2")];
const SCHEMA: &str = "create table t (id int primary key);
    create table child (id int primary key, parent int references t deferrable initially deferred);
    create procedure add(int) language sql as 'insert into t values ($1)';
    create procedure add_and_commit(int) language plpgsql as 'begin insert into t values ($1); commit; end'";

/// The attempts to run a script without a serialization failure.
const ATTEMPTS: usize = 4;

/// A cluster on which scripts run.
struct Fixture {
    cluster: Cluster,
    /// Notified when a commit fails with 40001, which a stalled node can cause at any time.
    aborted: Notify,
}

impl Deref for Fixture {
    type Target = Cluster;

    fn deref(&self) -> &Cluster {
        &self.cluster
    }
}

impl Fixture {
    /// Runs a script. After a serialization failure, empties the table and restarts the script.
    async fn run(&self, script: impl AsyncFn()) {
        for _ in 0..ATTEMPTS {
            tokio::select! {
                () = script() => return,
                () = self.aborted.notified() => {}
            }
            self.all_show(transactions::PREPARED, &[]).await;
            transactions::barrier(self).await.unwrap();
            self.node(1).sql("delete from t").await;
            transactions::barrier(self).await.unwrap();
        }
        panic!("a commit failed with 40001 in each of {ATTEMPTS} attempts");
    }

    /// Ends the present attempt of [`Self::run`] if the response contains a serialization failure.
    async fn restart_if_aborted(&self, lines: &[String]) {
        if lines.iter().any(|line| line.contains(" C=40001")) {
            eprintln!("restarting the script after {lines:?}");
            self.aborted.notify_one();
            std::future::pending::<()>().await;
        }
    }
}

async fn cluster() -> Fixture {
    let cluster = binary().lay_out(3);
    cluster.switch_split_on();
    cluster.nodes().iter().for_each(transactions::tolerate_stalls);
    cluster.start().await;
    cluster.write_endpoint().sql(SCHEMA).await;
    cluster.all_show("select count(*) from child", &["0"]).await;
    transactions::warm_up(&cluster, &cluster.write_endpoint()).await;
    Fixture { cluster, aborted: Notify::new() }
}

/// The number of transactions that the routers have committed by vote.
pub async fn global_commits(cluster: &Cluster) -> f64 {
    let mut sum = 0.0;
    for node in cluster.nodes() {
        sum += node.metric("synapsedb_router_global_commits_total", "outcome=\"committed\"").await;
    }
    sum
}

/// A client that checks each response, and the number of votes that each request takes.
struct Client<'a> {
    cluster: &'a Fixture,
    wire: Wire,
}

impl<'a> Client<'a> {
    async fn login(cluster: &'a Fixture, server: &Server, startup: &[(&str, &str)]) -> Self {
        let (wire, lines) = Wire::login(server, startup).await;
        assert_eq!(wire.status, b'I', "{lines:?}");
        Self { cluster, wire }
    }

    /// `expected` lists the messages, separated by commas. Errors and notices are reduced to their SQLSTATE.
    async fn expect(&mut self, step: Step, expected: &str, votes: u8) -> String {
        let before = global_commits(self.cluster).await;
        let lines = step.on(&mut self.wire).await;
        self.cluster.restart_if_aborted(&lines).await;
        let reduce = |line: &String| match line.split_once(" C=") {
            Some((_, rest)) => format!("{} {}", &line[..1], &rest[..5]),
            None => line.clone(),
        };
        let shown = lines.iter().filter(|line| !line.starts_with(['T', 'S', 'G']));
        assert_eq!(shown.map(reduce).collect::<Vec<_>>().join(", "), expected, "{lines:?}");
        assert_eq!(global_commits(self.cluster).await - before, f64::from(votes), "{lines:?}");
        lines.concat()
    }

    async fn query(&mut self, sql: &str, expected: &str, votes: u8) -> String {
        self.expect(q(sql), expected, votes).await
    }

    /// Checks that a write whose scope the router may miss takes a vote, at the latest after one rejection.
    async fn votes_or_retries(&mut self, step: impl Fn() -> Step) {
        for is_retry in [false, true] {
            let before = global_commits(self.cluster).await;
            let lines = step().on(&mut self.wire).await;
            self.cluster.restart_if_aborted(&lines).await;
            let votes = global_commits(self.cluster).await - before;
            assert_eq!(self.wire.status, b'I', "{lines:?}");
            let Some(error) = lines.iter().find(|line| line.starts_with('E')) else {
                return assert!(votes > 0.0, "committed without a vote: {lines:?}");
            };
            assert!(!is_retry && error.contains("C=0A000") && error.contains("Retry"), "{lines:?}");
        }
    }

    /// Checks the scope that SHOW reports, and that a write is committed in that scope.
    async fn has_scope(&mut self, scope: &str) {
        self.query("show synapsedb.commit_scope", &format!("D {scope}, C SELECT 1, Z I"), 0).await;
        self.query(ADD, "C INSERT 0 1, Z I", u8::from(scope != "local")).await;
    }
}

/// Runs each statement by Parse, Bind and Execute, and ends with one Sync.
fn batch(statements: &[&str]) -> Vec<Part> {
    let parts = statements.iter().flat_map(|sql| [parse("", sql), bind("", &[]), execute("", 0)]);
    parts.chain([sync()]).collect()
}

async fn simple_protocol(client: &mut Client<'_>) {
    client.query("insert into t values (1)", "C INSERT 0 1, Z I", 1).await;
    client.query("select count(*) from t", "D 1, C SELECT 1, Z I", 0).await;
    client.query("begin; select 1; commit", "C BEGIN, D 1, C SELECT 1, C COMMIT, Z I", 0).await;
    let string = "begin; insert into t values (2); commit;";
    client.query(string, "C BEGIN, C INSERT 0 1, C COMMIT, Z I", 1).await;
    client.query(string, "C BEGIN, E 23505, Z E", 0).await;
    client.query("commit", "C ROLLBACK, Z I", 0).await;
    let begin = "begin isolation level repeatable read; insert into t values (3)";
    client.query(begin, "C BEGIN, C INSERT 0 1, Z T", 0).await;
    client.query("commit and chain", "C COMMIT, Z T", 1).await;
    client.query("show transaction_isolation", "D repeatable read, C SHOW, Z T", 0).await;
    client.query("insert into t values (4)", "C INSERT 0 1, Z T", 0).await;
    client.query("end", "C COMMIT, Z I", 1).await;
    client
        .query(
            "insert into t values (5); insert into t values (5)",
            "C INSERT 0 1, E 23505, Z I",
            0,
        )
        .await;
    client.query("insert into child values (1, 99)", "E 23503, Z I", 0).await;
    client.query("call add(5)", "C CALL, Z I", 1).await;
    let copy = [raw(b'Q', b"copy t from stdin\0"), raw(b'd', b"6\n"), raw(b'c', b"")];
    client.expect(x(copy), "C COPY 1, Z I", 1).await;
    client.query("vacuum t", "C VACUUM, Z I", 0).await;
}

async fn extended_protocol(client: &mut Client<'_>) {
    let statements = [parse("add", "insert into t values ($1)"), parse("end", "commit"), sync()];
    client.expect(x(statements), "1, 1, Z I", 0).await;
    client.expect(run("add", &["7"]), "2, C INSERT 0 1, Z I", 1).await;
    let add = |id| [bind("add", &[id]), execute("", 0), sync()];
    let pipeline = ["8", "8", "9"].into_iter().flat_map(add);
    let expected = "2, C INSERT 0 1, Z I, 2, E 23505, Z I, 2, C INSERT 0 1, Z I";
    client.expect(x(pipeline), expected, 2).await;
    client.query("begin; insert into t values (10)", "C BEGIN, C INSERT 0 1, Z T", 0).await;
    let commit = [bind_to("p", "end", &[]), describe(b'P', "p"), execute("p", 0), sync()];
    client.expect(x(commit), "2, n, C COMMIT, Z I", 1).await;
    let two = ["begin", "insert into t values (11)", "commit", "insert into t values (12)"];
    let expected = "1, 2, C BEGIN, 1, 2, C INSERT 0 1, 1, 2, C COMMIT, 1, 2, C INSERT 0 1, Z I";
    client.expect(x(batch(&two)), expected, 2).await;
    let failing =
        ["begin", "insert into child values (1, 99)", "commit", "insert into t values (99)"];
    let expected = "1, 2, C BEGIN, 1, 2, C INSERT 0 1, 1, 2, E 23503, Z I";
    client.expect(x(batch(&failing)), expected, 0).await;
    let deferred = batch(&["insert into child values (1, 99)"]);
    client.expect(x(deferred), "1, 2, C INSERT 0 1, E 23503, Z I", 0).await;
    client.expect(x(batch(&["call add(13)"])), "1, 2, C CALL, Z I", 1).await;
    // As libpq does: the server ignores the first Sync.
    client.wire.send(&x(batch(&["copy t from stdin"])).into_bytes()).await;
    client.wire.through(b'G').await;
    client.expect(x([raw(b'd', b"14\n"), raw(b'c', b""), sync()]), "C COPY 1, Z I", 1).await;
    client.expect(x(batch(&["vacuum t"])), "1, 2, C VACUUM, Z I", 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_kind_of_commit_takes_a_vote_at_every_endpoint() {
    let cluster = cluster().await;
    let other_node = [("options", "-c synapsedb.commit_scope=all -c synapsedb.route=node:2")];
    for (server, startup, is_pinned) in [
        (cluster.write_endpoint(), MAJORITY, false),
        (cluster.write_endpoint(), MAJORITY, true),
        (cluster.split_endpoint(), MAJORITY, false),
        (cluster.read_endpoint(), other_node, false),
    ] {
        cluster
            .run(async || {
                let mut client = Client::login(&cluster, &server, &startup).await;
                if is_pinned {
                    client.query("prepare pin as select", "C PREPARE, Z I", 0).await;
                }
                simple_protocol(&mut client).await;
                extended_protocol(&mut client).await;
                cluster.all_show("select count(*), max(id) from t", &["14|14"]).await;
                client.query("delete from t", "C DELETE 14, Z I", 1).await;
            })
            .await;
        cluster.all_show("select count(*) from t", &["0"]).await;
    }
    cluster.all_show("select count(*) from pg_prepared_xacts", &["0"]).await;
}

async fn transaction_and_session_scopes(cluster: &Fixture) {
    let server = cluster.write_endpoint();
    let mut client = Client::login(cluster, &server, &[]).await;
    client.has_scope("local").await;
    client.query("set synapsedb.commit_scope = most", "E 22023, Z I", 0).await;
    let sql =
        |scope| format!("begin; set local synapsedb.commit_scope = {scope}; delete from t; commit");
    client.query(&sql("most"), "C BEGIN, C SET, C DELETE 1, E 22023, Z I", 0).await;
    client.query(&sql("'all'"), "C BEGIN, C SET, C DELETE 1, C COMMIT, Z I", 1).await;
    client.has_scope("local").await;
    let set = parse("", "select set_config($1, $2, true)");
    let mut parts = vec![set, bind("", &["synapsedb.commit_scope", "all"]), execute("", 0)];
    parts.extend(batch(&["delete from t"]));
    client.expect(x(parts), "1, 2, D all, C SELECT 1, 1, 2, C DELETE 1, Z I", 1).await;
    client.query("set synapsedb.commit_scope = majority", "C SET, Z I", 0).await;
    client.has_scope("majority").await;
    client.query(&sql("local"), "C BEGIN, C SET, C DELETE 1, C COMMIT, Z I", 0).await;
    client.has_scope("majority").await;
    client.query("discard all", "C DISCARD ALL, Z I", 0).await;
    client.has_scope("local").await;

    let mut client = Client::login(cluster, &server, &MAJORITY).await;
    client.query("set synapsedb.commit_scope = local", "C SET, Z I", 0).await;
    client.has_scope("local").await;
    client.query("reset all", "C RESET, Z I", 0).await;
    client.has_scope("majority").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_scope_is_set_per_transaction_session_role_or_database() {
    let cluster = cluster().await;
    cluster.run(async || transaction_and_session_scopes(&cluster).await).await;

    let server = cluster.write_endpoint();
    let grant = "grant set on parameter synapsedb.commit_scope to public";
    cluster.node(2).agent_server().sql(grant).await;
    // The change is made on another node than the one whose router looks up the role.
    let mut admin = Client::login(&cluster, &cluster.read_endpoint(), &ON_NODE_2).await;
    for scope in ["majority", "local", "all"] {
        let alter = format!("alter role current_user set synapsedb.commit_scope = '{scope}'");
        eventually("the change reaches all nodes without a warning", NOTICED, async || {
            let lines = admin.wire.query(&alter).await;
            if lines == ["C ALTER ROLE", "Z I"] { Ok(()) } else { Err(format!("{lines:?}")) }
        })
        .await;
        let mut client = Client::login(&cluster, &server, &[]).await;
        client
            .query("show synapsedb.commit_scope", &format!("D {scope}, C SELECT 1, Z I"), 0)
            .await;
    }
    cluster.run(async || Client::login(&cluster, &server, &[]).await.has_scope("all").await).await;

    let alter = format!(
        "alter role current_user reset all; alter database {} set synapsedb.commit_scope = majority",
        server.database
    );
    eventually("the change reaches all nodes without a warning", NOTICED, async || {
        let lines = admin.wire.query(&alter).await;
        if lines.len() == 3 { Ok(()) } else { Err(format!("{lines:?}")) }
    })
    .await;
    let has_scope =
        async || Client::login(&cluster, &server, &[]).await.has_scope("majority").await;
    cluster.run(has_scope).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn commits_that_cannot_take_a_vote_are_refused() {
    let cluster = cluster().await;
    cluster.run(async || refused_commits(&cluster).await).await;
}

async fn refused_commits(cluster: &Fixture) {
    let mut server = cluster.write_endpoint();
    let mut client = Client::login(cluster, &server, &MAJORITY).await;
    for (sql, expected) in [
        ("call add_and_commit(1)", "E 0A000, Z I"),
        ("do 'begin insert into t values (1); commit; end'", "E 0A000, Z I"),
        ("insert into t values (1); commit; insert into t values (2)", "E 0A000, Z I"),
        (
            "begin; insert into t values (1); prepare transaction 'x'",
            "C BEGIN, C INSERT 0 1, E 0A000, Z I",
        ),
        ("insert into t values (1); notify c", "C INSERT 0 1, E 0A000, Z I"),
    ] {
        let response = client.query(sql, expected, 0).await;
        assert!(response.contains("synapsedb.commit_scope = 'local'"), "{response}");
    }
    client.expect(x(batch(&["call add_and_commit(1)"])), "1, 2, E 0A000, Z I", 0).await;

    // The name is computed, so only the marker can detect the change.
    let mut unaware = Client::login(cluster, &server, &[]).await;
    let hidden =
        "select set_config('synapsedb.commit_' || 'scope', 'all', true); insert into t values (1)";
    unaware.query(hidden, "D all, C SELECT 1, E 0A000, Z I", 0).await;

    client.query("select count(*) from t", "D 0, C SELECT 1, Z I", 0).await;
    client.query("set synapsedb.commit_scope = local", "C SET, Z I", 0).await;
    client.query("call add_and_commit(1)", "C CALL, Z I", 0).await;
    cluster.all_show("select count(*) from pg_prepared_xacts", &["0"]).await;

    server.database = "postgres".to_owned();
    let mut client = Client::login(cluster, &server, &MAJORITY).await;
    let response = client.query("create temp table u ()", "E 0A000, Z I", 0).await;
    assert!(response.contains("is not replicated"), "{response}");
}

const ADD: &str = "insert into t select coalesce(max(id), 0) + 1 from t";
const COMPUTED: &str = "select set_config('synapsedb.commit_' || 'scope', 'all', true)";
const ROUTINES: &str = "create function add_next() returns int language sql as
        'insert into t select coalesce(max(id), 0) + 1 from t returning 1';
    create function add_globally() returns int language plpgsql as
        $$ begin set local synapsedb.commit_scope = 'all'; return add_next(); end $$;
    create procedure transfer() language plpgsql as $$ begin perform add_globally(); end $$;
    create procedure transfer_twice() language plpgsql as $$ begin call transfer(); commit; call transfer(); end $$;
    create procedure archive() language plpgsql as $$ begin perform add_next(); commit; end $$;
    create table parameter (name text primary key); insert into parameter values ('synapsedb.commit_scope');
    create procedure add_by_table() language plpgsql as
        $$ begin perform set_config(name, 'all', true), add_next() from parameter; commit; end $$;
    create function add_by_name(name text) returns int language plpgsql as
        $$ begin perform set_config(name || '_scope', 'all', true); return add_next(); end $$";

/// The scope is set by a computed name, or by a routine that the routers have not seen being created.
async fn hidden_setters(cluster: &Fixture, server: &Server, startup: &[(&str, &str)]) {
    let by_name = "select add_by_name('synapsedb.commit')";
    let by_query = |texts: &[&str]| {
        x(texts.iter().map(|text| raw(b'Q', format!("{text}\0").as_bytes())).collect::<Vec<_>>())
    };
    let steps: [&dyn Fn() -> Step; 9] = [
        &|| q(&format!("{COMPUTED}; {ADD}")),
        &|| q(&format!("begin; {COMPUTED}; {ADD}; commit")),
        &|| x(batch(&[COMPUTED, ADD])),
        &|| q(by_name),
        &|| x(batch(&[by_name])),
        &|| by_query(&["begin", by_name, "commit"]),
        &|| q("begin; select add_globally(); commit"),
        &|| q("call transfer()"),
        &|| x(batch(&["call transfer()"])),
    ];
    for is_pinned in [false, true] {
        for step in steps {
            let mut client = Client::login(cluster, server, startup).await;
            if is_pinned {
                client.query("prepare pin as select", "C PREPARE, Z I", 0).await;
            }
            client.votes_or_retries(step).await;
        }
    }
    let mut client = Client::login(cluster, server, startup).await;
    client.query("call transfer_twice()", "E 0A000, Z I", 0).await;
    client.expect(x(batch(&["call transfer_twice()"])), "1, 2, E 0A000, Z I", 0).await;
    client.query("select add_globally(); commit; select 1", "E 0A000, Z I", 0).await;
    let in_block = format!("do $$ begin {}; commit; end $$", by_name.replace("select", "perform"));
    for sql in [
        format!("{by_name}; commit; select 1"),
        format!("{COMPUTED}; {ADD}; commit; select 1"),
        in_block,
        "call add_by_table()".to_owned(),
        "do $$ begin execute lower('SELECT ADD_') || 'globally()'; commit; end $$".to_owned(),
    ] {
        client.query(&sql, "E 0A000, Z I", 0).await;
    }
    // The scope cannot be read in a failed transaction.
    client.query("begin; select 1 / 0", "C BEGIN, E 22012, Z E", 0).await;
    client.query("rollback; select add_globally(); commit; select 1", "E 25P02, Z E", 0).await;
    client.query("rollback", "C ROLLBACK, Z I", 0).await;
    // Requests in scope local are not affected.
    client.query("call archive()", "C CALL, Z I", 0).await;
    client.expect(x(batch(&["call archive()"])), "1, 2, C CALL, Z I", 0).await;
    client.query("select add_next()", "D 1, C SELECT 1, Z I", 0).await;
    client.query("insert into t values (1)", "E 23505, Z I", 0).await;
    client.query("insert into child values (1, -1)", "E 23503, Z I", 0).await;
    client.query("select count(*) from t", "D 21, C SELECT 1, Z I", 0).await;
    client.query("delete from t", "C DELETE 21, Z I", 0).await;
    transactions::barrier(cluster).await.unwrap();
}

async fn held_cursors(cluster: &Fixture) {
    let server = cluster.write_endpoint();
    let mut client = Client::login(cluster, &server, &MAJORITY).await;
    let writing = "declare c cursor with hold for select add_next()";
    client.query(writing, "E 0A000, Z I", 0).await;
    client.expect(x(batch(&[writing])), "1, 2, C DECLARE CURSOR, E 0A000, Z I", 0).await;
    for (sql, expected) in [
        (format!("begin; {writing}; commit"), "C DECLARE CURSOR"),
        (format!("begin; {writing}; commit and chain"), "C DECLARE CURSOR"),
        (format!("begin; savepoint s; {writing}; commit"), "C SAVEPOINT, C DECLARE CURSOR"),
    ] {
        client.query(&sql, &format!("C BEGIN, {expected}, E 0A000, Z I"), 0).await;
    }
    let reading = "declare c cursor with hold for select quote_ident('a'), count(*) from t";
    client.query(reading, "C DECLARE CURSOR, Z I", 0).await;
    client.query("fetch c", "D a|0, C FETCH 1, Z I", 0).await;

    let mut unaware = Client::login(cluster, &server, &[]).await;
    let expected = "D all, C SELECT 1, C DECLARE CURSOR, Z T";
    unaware.query("begin", "C BEGIN, Z T", 0).await;
    unaware.query(&format!("{COMPUTED}; {writing}"), expected, 0).await;
    unaware.query("commit", "E 0A000, Z I", 0).await;
    unaware.query("select count(*) from t", "D 0, C SELECT 1, Z I", 0).await;
}

/// Sets the scope in the configuration of node 2, or removes it.
async fn configure(cluster: &Fixture, value: &str) {
    let admin = cluster.node(2).agent_server().session().await;
    // Before PostgreSQL 17, ALTER SYSTEM requires the parameter to be defined in the session.
    admin.rows("set synapsedb.commit_scope = local").await.unwrap();
    admin.rows(&format!("alter system set synapsedb.commit_scope = '{value}'")).await.unwrap();
    admin.rows("select pg_reload_conf()").await.unwrap();
    // The postmaster has signaled all backends before it starts one with the new value.
    eventually("the configuration is reloaded", NOTICED, async || {
        let show = "select current_setting('synapsedb.commit_scope', true)";
        match cluster.node(2).session().await.rows(show).await {
            Ok(rows) if rows == [value] => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
}

async fn reloaded_scope(cluster: &Fixture) {
    configure(cluster, "").await;
    let mut clients = Vec::new();
    for _ in 0..4 {
        let mut client = Client::login(cluster, &cluster.read_endpoint(), &ON_NODE_2).await;
        // Keeps a server connection from before the reload.
        client.query("prepare pin as select", "C PREPARE, Z I", 0).await;
        clients.push(client);
    }
    configure(cluster, "all").await;
    clients[0].votes_or_retries(|| q(ADD)).await;
    clients[1].votes_or_retries(|| x(batch(&[ADD]))).await;
    clients[2].votes_or_retries(|| q(&format!("begin; {ADD}; commit"))).await;
    clients[3].query("call archive()", "E 0A000, Z I", 0).await;
    clients[3].query("select count(*) from t", "D 3, C SELECT 1, Z I", 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_scope_that_the_router_cannot_see_takes_a_vote_or_fails() {
    let cluster = cluster().await;
    cluster.node(1).sql(ROUTINES).await;
    transactions::barrier(&cluster).await.unwrap();
    let (write, read) = (cluster.write_endpoint(), cluster.read_endpoint());
    cluster.run(async || hidden_setters(&cluster, &write, &[]).await).await;
    cluster.run(async || hidden_setters(&cluster, &read, &ON_NODE_2).await).await;
    cluster.run(async || held_cursors(&cluster).await).await;
    cluster.run(async || reloaded_scope(&cluster).await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cancel_request_aborts_a_commit_that_waits_for_votes() {
    let cluster = cluster().await;
    cluster.run(async || cancelled_commit(&cluster).await).await;
}

async fn cancelled_commit(cluster: &Fixture) {
    let server = cluster.read_endpoint();
    let startup = [("options", "-c synapsedb.commit_scope=all -c synapsedb.route=node:1")];
    let mut client = Client::login(cluster, &server, &startup).await;
    let blocker = cluster.node(2).session().await;
    blocker.rows("begin; lock t").await.unwrap();
    client.wire.send(&q("insert into t values (1)").into_bytes()).await;
    let prepared = "select count(*) from pg_prepared_xacts";
    // The router has received the result of PREPARE once the vote waits.
    let waits = "select count(*) from pg_stat_activity
        where application_name = 'synapsedb vote' and wait_event_type = 'Lock'";
    let voter = cluster.node(2).agent_server();
    let is_waiting = eventually("the vote waits", NOTICED, async || {
        cluster.node(1).shows(prepared, &["1"]).await?;
        voter.shows(waits, &["1"]).await
    });
    let (pid, key) = (client.wire.pid, client.wire.key.clone());
    let mut response = Box::pin(client.wire.answer(1));
    let lines = tokio::select! {
        lines = &mut response => lines,
        () = is_waiting => {
            cancel(server.port, pid, &key).await;
            (&mut response).await
        }
    };
    drop(response);
    cluster.restart_if_aborted(&lines).await;
    assert!(matches!(&lines[..], [error, _] if error.contains("C=57014")), "{lines:?}");
    drop(blocker);
    cluster.all_show(prepared, &["0"]).await;
    client.query("insert into t values (1)", "C INSERT 0 1, Z I", 1).await;
}
