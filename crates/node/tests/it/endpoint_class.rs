//! The default durability class of the write and split endpoints, and commits whose wait for the quorum is cancelled.

use std::convert::Infallible;

use synapsedb_dev::client::Server;
use synapsedb_dev::{Node, eventually};

use crate::router_transparency::script::{bind, execute, parse, q, raw, sync, x};
use crate::router_transparency::wire::Wire;
use crate::{NOTICED, binary};

const CLASS: &str = "select synapsedb.session_durability()";

#[tokio::test(flavor = "multi_thread")]
async fn endpoint_class_applies_to_the_write_and_split_endpoints() {
    let cluster = binary().lay_out(3);
    cluster.switch_split_on();
    cluster.start().await;
    let write = cluster.write_endpoint();
    assert_eq!(write.rows(CLASS).await, ["quorum"]);
    assert_eq!(cluster.split_endpoint().rows(CLASS).await, ["quorum"]);
    assert_eq!(cluster.read_endpoint().rows(CLASS).await, ["local"]);
    assert_eq!(cluster.node(1).rows(CLASS).await, ["local"]);

    let (mut wire, _) = Wire::login(&write, &[]).await;
    for (sql, class) in [("set synchronous_commit = local", "D local"), ("reset all", "D quorum")] {
        wire.query(sql).await;
        assert_eq!(wire.query(CLASS).await[1], class);
    }
    for parameter in [("options", "--synchronous-commit=local"), ("synchronous_commit", "local")] {
        let (mut wire, _) = Wire::login(&write, &[parameter]).await;
        assert_eq!(wire.query(CLASS).await[1], "D local");
    }
    cluster
        .node(1)
        .agent_server()
        .sql("alter database synapsedb set synchronous_commit = local")
        .await;
    let is_set = "select count(*) from pg_db_role_setting
        where setrole = 0 and 'synchronous_commit=local' = any (setconfig)";
    cluster.all_show(is_set, &["1"]).await;
    assert_eq!(write.rows(CLASS).await, ["local"]);
}

async fn cancel_the_wait(node: &Node) {
    let cancel = "select pg_cancel_backend(pid) from pg_stat_activity
        where wait_event = 'SyncRep' and usename = 'synapsedb'";
    eventually("a commit waits", NOTICED, async || {
        let cancelled = node.agent_server().rows(cancel).await;
        if cancelled.is_empty() { Err("none waits".to_owned()) } else { Ok(()) }
    })
    .await;
}

/// Signals each transaction only once, because a second signal could interrupt the next statement.
async fn cancel_every_wait(node: &Node) -> Infallible {
    let mut last = String::new();
    loop {
        eventually("another commit waits", NOTICED, async || {
            let cancel = format!(
                "select case when pg_cancel_backend(pid) then backend_xid end from pg_stat_activity
                where wait_event = 'SyncRep' and usename = 'synapsedb' and backend_xid::text <> '{last}'"
            );
            last = node.agent_server().rows(&cancel).await.pop().ok_or("none waits")?;
            Ok(())
        })
        .await;
    }
}

async fn lose_the_quorum(node: &Node) {
    eventually("the agent has configured its standby", NOTICED, async || {
        node.shows("show synchronous_standby_names", &["\"synapsedb publisher\""]).await
    })
    .await;
    // The agent leaves a foreign standby name unchanged, and that standby never confirms.
    node.agent_server().sql("alter system set synchronous_standby_names = 'nobody'").await;
    node.agent_server().sql("select pg_reload_conf()").await;
    eventually("commits wait", NOTICED, async || {
        node.agent_server()
            .shows("select count(*) from pg_stat_replication where sync_state <> 'async'", &["0"])
            .await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cancelled_wait_for_the_quorum_is_an_error() {
    let cluster = binary().lay_out(1);
    let node = cluster.node(1);
    cluster.start().await;
    node.sql("create table t (v int)").await;
    lose_the_quorum(node).await;
    let insert = "insert into t values (1)";
    let bracketed = "begin; insert into t values (1); commit; select 1";
    for (level, before, sql) in [
        ("notice", "", bracketed),
        ("notice", "", insert),
        ("error", "", insert),
        ("error", "begin; insert into t values (1)", "commit"),
    ] {
        let settings = [("synchronous_commit", "on"), ("client_min_messages", level)];
        let (mut wire, _) = Wire::login(&cluster.write_endpoint(), &settings).await;
        wire.query(before).await;
        let (mut response, ()) = tokio::join!(wire.query(sql), cancel_the_wait(node));
        if sql == bracketed {
            response.drain(..2);
        }
        assert!(response[0].contains("C=08007") && response[1..] == ["Z I"], "{response:?}");
        assert_eq!(wire.query("show client_min_messages").await[1], format!("D {level}"));
    }
    // Without a warning, the client keeps waiting until the router's own commit is canceled too.
    let routine = "do $$ begin insert into t values (1); commit; end $$";
    let quiet = "begin; set local client_min_messages = error; insert into t values (1); commit";
    for (level, sql) in [("error", routine), ("error", bracketed), ("notice", quiet)] {
        let settings = [("synchronous_commit", "on"), ("client_min_messages", level)];
        let (mut wire, _) = Wire::login(&cluster.write_endpoint(), &settings).await;
        let response = tokio::select! {
            response = wire.query(sql) => response,
            never = cancel_every_wait(node) => match never {},
        };
        assert!(response[response.len() - 2].contains("C=08007"), "{sql}: {response:?}");
        assert_eq!(wire.query("show client_min_messages").await[1], format!("D {level}"));
    }
    let session = cluster.write_endpoint().session().await;
    session
        .batch_execute("set synchronous_commit = on; set client_min_messages = error")
        .await
        .unwrap();
    let (result, ()) = tokio::join!(session.execute(insert, &[]), cancel_the_wait(node));
    assert_eq!(result.unwrap_err().code().map(|code| code.code()), Some("08007"));
    let procedure =
        "set synchronous_commit = local; create procedure quiet() language plpgsql as $$ begin
        set local client_min_messages = error; set local synchronous_commit = on;
        insert into t values (1); commit; end $$";
    cluster.write_endpoint().sql(procedure).await;
    for endpoint in [cluster.write_endpoint(), cluster.read_endpoint()] {
        cancel_without_warnings(node, &endpoint).await;
    }
}

/// Each request gets exactly one error, whatever suppresses the warning and selects the class.
async fn cancel_without_warnings(node: &Node, endpoint: &Server) {
    const QUIET: &str = "set client_min_messages = error";
    const BOTH: &str = "set client_min_messages = error; set synchronous_commit = on";
    let (insert, reopens) = ("insert into t values (1)", "insert into t values (1); commit; begin");
    let extended = |sql, end| x([parse("", sql), bind("", &[]), execute("", 0), end]);
    let in_class = |set| q(&format!("begin; {set}; {insert}; commit"));
    let cases = [
        (BOTH, q(insert), "08007", "Z I"),
        (BOTH, q(reopens), "08007", "Z T"),
        (BOTH, q("insert into t values (1); commit; reset all"), "08007", "Z I"),
        (BOTH, q("insert into t values (1); commit; select 1 / 0"), "22012", "Z I"),
        (QUIET, in_class("set local synchronous_commit to on"), "08007", "Z I"),
        (QUIET, in_class("select synapsedb.set_durability('quorum', true)"), "08007", "Z I"),
        ("", q("call quiet()"), "08007", "Z I"),
        ("", extended("call quiet()", sync()), "08007", "Z I"),
        (BOTH, extended(insert, raw(b'Q', b"select 1\0")), "08007", "Z I"),
    ];
    for (case, (before, request, sqlstate, ready)) in cases.into_iter().enumerate() {
        let (mut wire, _) = Wire::login(endpoint, &[]).await;
        wire.query(before).await;
        let response = tokio::select! {
            response = request.on(&mut wire) => response,
            never = cancel_every_wait(node) => match never {},
        };
        let errors = Vec::from_iter(response.iter().filter(|line| line.starts_with(['E', 'N'])));
        assert!(matches!(errors[..], [only] if only.contains(sqlstate)), "{case}: {response:?}");
        assert_eq!(response.last().unwrap(), ready, "{case}");
    }
    // A successful confirmation takes no snapshot in the open transaction.
    let (mut wire, _) = Wire::login(endpoint, &[("client_min_messages", "error")]).await;
    assert_eq!(wire.query(reopens).await, ["C INSERT 0 1", "C COMMIT", "C BEGIN", "Z T"]);
    assert_eq!(wire.query("set transaction isolation level serializable").await, ["C SET", "Z T"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_canceled_wait_is_an_error_if_code_suppresses_warnings_by_a_computed_name() {
    let cluster = binary().lay_out(1);
    let node = cluster.node(1);
    cluster.start().await;
    let schema = "create table t (v int);
        create procedure computed(suffix text) language plpgsql as $$ begin
            perform set_config('client_' || suffix, 'error', true); insert into t values (1); commit; end $$;
        create procedure dynamic(reversed text) language plpgsql as $$ begin
            execute 'select ' || reverse(reversed); insert into t values (1); commit; end $$;
        create procedure formatted(level text) language plpgsql as $$ begin
            execute format('set local %s = %L', 'client_min_messages', level); insert into t values (1); end $$;
        create procedure reading() language plpgsql as $$ begin
            set local search_path = public; perform from t; commit; end $$";
    cluster.write_endpoint().sql(schema).await;
    lose_the_quorum(node).await;
    let reversed: String =
        "set_config(''client_min_messages'', ''error'', true)".chars().rev().collect();
    let dynamic = format!("call dynamic('{reversed}')");
    for sql in ["call formatted('error')", "call computed('min_messages')", &dynamic] {
        let settings = [("synchronous_commit", "on")];
        let (mut wire, _) = Wire::login(&cluster.write_endpoint(), &settings).await;
        let response = tokio::select! {
            response = wire.query(sql) => response,
            never = cancel_every_wait(node) => match never {},
        };
        assert!(response[response.len() - 2].contains("C=08007"), "{sql}: {response:?}");
        let response = tokio::select! {
            response = wire.query("call reading()") => response,
            never = cancel_every_wait(node) => match never {},
        };
        assert_eq!(response, ["C CALL", "Z I"], "a procedure that only reads has waited");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_canceled_wait_is_an_error_if_a_deferred_trigger_or_unknown_code_suppresses_warnings() {
    let cluster = binary().lay_out(1);
    let node = cluster.node(1);
    cluster.start().await;
    let schema = "create table t (v int check (v > 0)); create table plain (v int);
        create function quiet() returns trigger language plpgsql as $$ begin
            set local client_min_messages = error; return null; end $$;
        create constraint trigger quiet after insert on t initially deferred for each row execute function quiet();
        create table command (text) as values ('set_config(''client_min_messages'', ''error'', true)');
        create function hidden() returns int language plpgsql as $$ begin
            execute 'select ' || (table command); return 1; end $$";
    cluster.write_endpoint().sql(schema).await;
    lose_the_quorum(node).await;
    let (insert, hidden) = ("insert into t values (1)", "insert into plain select hidden()");
    let extended = |sql, end| x([parse("", sql), bind("", &[]), execute("", 0), end]);
    let begun = format!("begin; {insert}");
    let cases = [
        ("", q(insert), "Z I"),
        ("", extended(insert, sync()), "Z I"),
        (&begun, q("commit"), "Z I"),
        (&begun, extended("commit", sync()), "Z I"),
        (&begun, q("commit and chain"), "Z T"),
        ("", q(&format!("begin; {hidden}; commit; begin")), "Z T"),
        ("", extended(hidden, raw(b'Q', b"select 1\0")), "Z I"),
    ];
    for (case, (before, request, ready)) in cases.into_iter().enumerate() {
        let settings = [("synchronous_commit", "on")];
        let (mut wire, _) = Wire::login(&cluster.write_endpoint(), &settings).await;
        wire.query(before).await;
        let response = tokio::select! {
            response = request.on(&mut wire) => response,
            never = cancel_every_wait(node) => match never {},
        };
        let errors = Vec::from_iter(response.iter().filter(|line| line.starts_with(['E', 'N'])));
        assert!(matches!(errors[..], [only] if only.contains("08007")), "{case}: {response:?}");
        assert_eq!(response.last().unwrap(), ready, "{case}");
    }
    let (mut wire, _) = Wire::login(&cluster.write_endpoint(), &[]).await;
    assert_eq!(wire.query(insert).await, ["C INSERT 0 1", "Z I"]);
    assert_eq!(wire.value("select count(*) from t").await, "6");
    // A transaction that commits no write does not wait for the quorum.
    wire.value("set synchronous_commit = on").await;
    for (sql, expected) in [("select hidden()", "D 1"), ("insert into t values (0)", "C=23514")] {
        let response = tokio::time::timeout(NOTICED, wire.query(sql)).await.expect(sql);
        assert!(response.concat().contains(expected), "{response:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn commit_that_blocks_decoding_is_confirmed() {
    let cluster = crate::cluster(3).await;
    let create = "create type p as (a int); create table t (id int primary key, v p); insert into t values (1, '(1)')";
    let alter =
        "begin; alter type p add attribute b int; insert into t values (2, '(2,2)'); commit";
    let rename = "alter type p rename attribute b to c; insert into t values (3, '(3,3)')";
    for (id, sql) in [(1, create), (2, alter), (3, rename)] {
        let (mut wire, _) = Wire::login(&cluster.write_endpoint(), &[]).await;
        let response = tokio::time::timeout(NOTICED, wire.query(sql)).await.unwrap();
        assert!(response.iter().all(|message| message.starts_with(['C', 'Z'])), "{response:?}");
        let mut copies = 0;
        for node in cluster.nodes() {
            copies +=
                usize::from(node.shows("select max(id) from t", &[&id.to_string()]).await.is_ok());
        }
        assert!(copies >= 2, "{sql}");
    }
    cluster.assert_equal_rows().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_canceled_wait_is_an_error_if_a_new_cursor_or_trigger_suppresses_warnings() {
    let cluster = binary().lay_out(1);
    let node = cluster.node(1);
    cluster.start().await;
    node.sql("create table t (v int)").await;
    lose_the_quorum(node).await;
    let cursor =
        "declare held cursor with hold for select set_config('client_min_messages', 'error', true)";
    let trigger = "create function quiet() returns trigger language plpgsql as $$ begin
            set local client_min_messages = error; return null; end $$;
        create constraint trigger quiet after insert on t initially deferred for each row execute function quiet()";
    let mut responses = Vec::new();
    for definition in [cursor, trigger] {
        let settings = [("synchronous_commit", "on")];
        let (mut wire, _) = Wire::login(&cluster.write_endpoint(), &settings).await;
        for sql in ["begin", definition, "insert into t values (1)"] {
            assert_eq!(wire.query(sql).await.last().unwrap(), "Z T", "{sql}");
        }
        responses.push(tokio::select! {
            response = wire.query("commit") => response.concat(),
            never = cancel_every_wait(node) => match never {},
        });
    }
    assert!(responses.iter().all(|response| response.contains("C=08007")), "{responses:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_operator_is_warned_if_a_failover_can_lose_commits() {
    let cluster = crate::cluster(2).await;
    let warning = "acknowledged commits can be missing after a failover";
    let status = cluster.command(&["status"]);
    assert!(status.contains(warning) && status.contains("durability.class quorum"), "{status}");
}

#[tokio::test(flavor = "multi_thread")]
async fn two_nodes_fail_over_in_class_local_if_a_server_fails() {
    let cluster = crate::cluster(2).await;
    let (write, node) = (cluster.write_endpoint(), "select current_setting('port')");
    assert_eq!(write.value(CLASS).await, "local");
    let port = write.value(node).await;
    let is_primary = |node: &&Node| node.server().port.to_string() == port;
    cluster.nodes().iter().find(is_primary).unwrap().kill_postgres();
    eventually("the other node is the primary", NOTICED, async || {
        write.shows(&format!("{node} <> '{port}'"), &["t"]).await
    })
    .await;
}
