//! Every form of a transaction receives a true response when its server fails, its pool is full or its client cancels.

use std::time::Duration;

use futures_util::future::join_all;
use synapsedb_dev::client::Server;
use synapsedb_dev::{Cluster, Node, eventually};

use super::{kill, set_standby};
use crate::orphans::bank::{Bank, waiting_session};
use crate::router_transparency::script::{Part, Step, bind, execute, parse, q, sync, x};
use crate::router_transparency::wire::{Wire, cancel};
use crate::{NOTICED, await_rows, binary};

const SCHEMA: &str = "create table payment (form text);
    create function pay(payment) returns int language sql
        as $$ insert into payment values (current_setting('application_name')) returning 1 $$;
    create view paying as select pay(null);
    create procedure pay() language sql
        as $$ insert into payment values (current_setting('application_name')) $$;
    create procedure pay_and_commit() language plpgsql as $$ begin call pay(); commit; end $$;
    create function run(command text) returns void language plpgsql as 'begin execute command; end'";
const BLOCK: &str = "do $$ begin perform pay(null); end $$";
const DYNAMIC: &str = "select run('select pay(null)')";
const PAY: &str = "insert into payment values (current_setting('application_name'))";
const PAYMENTS: &str = "select form || ' ' || count(*) from payment group by form order by form";
const WAITS: &str = "wait_event = 'SyncRep' and usename = 'synapsedb'";

fn statement(sql: &str) -> [Part; 3] {
    [parse("", sql), bind("", &[]), execute("", 0)]
}

/// The statements with one Sync after all of them.
fn batch(texts: &[&str]) -> Step {
    x(texts.iter().flat_map(|sql| statement(sql)).chain([sync()]).collect::<Vec<_>>())
}

/// The statements with a Sync after each.
fn pipeline(texts: &[&str]) -> Step {
    x(texts.iter().flat_map(|sql| statement(sql).into_iter().chain([sync()])).collect::<Vec<_>>())
}

/// The forms in which drivers send one transaction, in the order of their names.
fn forms() -> Vec<(&'static str, Vec<Step>)> {
    vec![
        ("batch", vec![batch(&["begin", PAY, "commit"])]),
        ("block", vec![q("begin"), q(PAY), q("commit")]),
        ("call", vec![q("call pay()")]),
        ("callbatch", vec![batch(&["select 1", "call pay()", "select 2"])]),
        ("callextended", vec![batch(&["call pay()"])]),
        ("callstring", vec![q("begin; call pay(); commit")]),
        ("do", vec![q(BLOCK)]),
        ("doextended", vec![batch(&[BLOCK])]),
        ("dynamic", vec![q(DYNAMIC)]),
        ("dynamicbatch", vec![batch(&["begin", DYNAMIC, "commit"])]),
        ("dynamicblock", vec![q("begin"), q(DYNAMIC), batch(&["commit"])]),
        ("dynamicextended", vec![batch(&[DYNAMIC])]),
        ("dynamicstring", vec![q(&format!("begin; {DYNAMIC}; commit"))]),
        ("extended", vec![batch(&[PAY])]),
        ("pipeline", vec![pipeline(&["begin", PAY, "commit"])]),
        ("simple", vec![q(PAY)]),
        ("string", vec![q(&format!("begin; {PAY}; commit"))]),
        ("view", vec![q("table paying")]),
        ("viewextended", vec![batch(&["table paying"])]),
    ]
}

async fn run(wire: &mut Wire, steps: &[Step]) -> Vec<String> {
    let mut lines = Vec::new();
    for step in steps {
        lines.extend(step.on(wire).await);
    }
    lines
}

async fn login(endpoint: &Server, name: &str) -> Wire {
    Wire::login(endpoint, &[("application_name", name)]).await.0
}

async fn bank() -> Bank {
    let bank = Bank::start(3, |node| {
        node.configure("router.resolve_wait_ms", 60_000);
        node.configure("router.workers", 1);
        node.configure("router.pool_size", 24);
    })
    .await;
    bank.endpoint(bank.node(1)).sql(SCHEMA).await;
    bank.all_show(PAYMENTS, &[]).await;
    bank
}

async fn cluster_with_one_connection() -> Cluster {
    let cluster = binary().lay_out(1);
    cluster.node(1).configure("router.workers", 1);
    cluster.node(1).configure("router.pool_size", 1);
    cluster.start().await;
    cluster.write_endpoint().sql(SCHEMA).await;
    cluster
}

async fn await_waiting(node: &Node, count: usize) {
    let sql = format!("select count(*) from pg_stat_activity where {WAITS}");
    await_rows(&node.agent_server(), &sql, &[&count.to_string()]).await;
}

fn sqlstates(lines: &[String]) -> Vec<&str> {
    let errors = lines.iter().filter(|line| line.starts_with("E "));
    errors.map(|line| &line.split_once(" C=").unwrap().1[..5]).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_payment_that_is_repeated_after_a_failover_exists_once() {
    let bank = bank().await;
    let old = bank.stall_primary().await;
    let endpoint = bank.endpoint(bank.others(old.node)[0]);
    let mut forms = forms();
    forms.push(("withcommit", vec![q("call pay_and_commit()")]));
    let pay = async |(name, steps): &(&str, Vec<Step>)| {
        let mut wire = login(&endpoint, name).await;
        let response = run(&mut wire, steps).await;
        // This procedure can commit in part.
        let expected = if *name == "withcommit" { "08007" } else { "40001" };
        assert_eq!(sqlstates(&response), [expected], "{name}: {response:?}");
        assert_eq!(response.last().unwrap(), "Z I", "{name}");
        assert_eq!(
            wire.value(&format!("select count(*) from payment where form = '{name}'")).await,
            "0"
        );
        let response = run(&mut wire, steps).await;
        assert!(sqlstates(&response).is_empty(), "{name}: {response:?}");
    };
    tokio::join!(join_all(forms.iter().map(pay)), async {
        await_waiting(old.node, forms.len()).await;
        bank.replace(&old).await;
    });
    bank.restart(&old, &vec!["discarded"; forms.len()]).await;
    let once: Vec<_> = forms.iter().map(|(name, _)| format!("{name} 1")).collect();
    bank.assert_rows(PAYMENTS, &once).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_direct_commit_during_a_procedure_is_not_acknowledged_if_it_is_discarded() {
    let bank = bank().await;
    let old = bank.stall_primary().await;
    let mut routed = login(&bank.endpoint(bank.others(old.node)[0]), "call").await;
    let settings = [("application_name", "direct"), ("synchronous_commit", "on")];
    let (mut direct, _) = Wire::login(old.node.server(), &settings).await;
    routed.send(&q("call pay_and_commit()").into_bytes()).await;
    await_waiting(old.node, 1).await;
    direct.send(&q(PAY).into_bytes()).await;
    await_waiting(old.node, 2).await;
    bank.replace(&old).await;
    bank.restart(&old, &["discarded"; 2]).await;
    let response = direct.answer(1).await;
    assert!(!response.iter().any(|line| line.starts_with("C ")), "{response:?}");
    bank.assert_rows(PAYMENTS, &[] as &[&str]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_commit_that_has_reached_another_node_succeeds_although_its_node_is_lost() {
    let bank = bank().await;
    let old = bank.primary(bank.node(1)).await;
    let witness = bank.others(old)[0];
    let (endpoint, forms) = (bank.endpoint(witness), forms());
    let mut expected = Vec::new();
    for (name, steps) in &forms {
        expected.push(run(&mut login(&endpoint, name).await, steps).await);
    }
    // The commits are replicated, but their server never learns that.
    set_standby(old, "nobody").await;
    let synchronous = "select count(*) from pg_stat_replication where sync_state <> 'async'";
    await_rows(&old.agent_server(), synchronous, &["0"]).await;
    let pay = async |(name, steps): &(&str, Vec<Step>)| {
        run(&mut login(&endpoint, name).await, steps).await
    };
    let (responses, ()) = tokio::join!(join_all(forms.iter().map(pay)), async {
        await_waiting(old, forms.len()).await;
        await_rows(
            witness.server(),
            "select count(*) from payment",
            &[&(2 * forms.len()).to_string()],
        )
        .await;
        old.kill_agent();
        old.kill_postgres();
        bank.fail_over(old, witness).await;
    });
    assert_eq!(responses, expected);
    let twice: Vec<_> = forms.iter().map(|(name, _)| format!("{name} 2")).collect();
    assert_eq!(endpoint.rows(PAYMENTS).await, twice);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hidden_block_does_not_change_the_response_to_a_utility_statement() {
    let bank = bank().await;
    let primary = bank.primary(bank.node(1)).await;
    let endpoint = bank.endpoint(primary);
    let schema = "create procedure fail() language plpgsql as $$ begin perform pay(null); raise 'no'; end $$;
        create table parent (id int primary key); create table child (id int references parent initially deferred);
        create procedure forget() language plpgsql as $$ begin perform pay(null); deallocate all; end $$;
        create procedure with_helper() language plpgsql as $$ begin
            create procedure helper() language plpgsql as 'begin call pay(); commit; end';
            call helper(); drop procedure helper; end $$;
        create function upgrade() returns void language plpgsql as $$ begin
            create or replace procedure changing() language plpgsql as 'begin call pay(); commit; end'; end $$;
        create procedure german() language plpgsql as $$ begin set local datestyle = german; end $$;
        create procedure orphan() language sql as 'insert into child values (1)';
        create procedure doubled(inout n int) language plpgsql as $$ begin perform pay(null); n := 2 * n; end $$";
    endpoint.sql(schema).await;
    let (mut routed, mut direct) =
        (login(&endpoint, "same").await, login(primary.server(), "same").await);
    let replace = |body| {
        format!("create or replace procedure changing() language plpgsql as 'begin {body}; end'")
    };
    let (atomic, committing) = (replace("perform pay(null)"), replace("call pay(); commit"));
    for texts in [
        &["call pay()"][..],
        &["call doubled(2)"],
        &["call fail()"],
        &["call orphan()"],
        &["call missing()"],
        &[PAY, "call fail()", PAY],
        &["select 1 / 0", "call pay()"],
        &["call pay()", "call pay_and_commit()", "call fail()"],
        &["call pay_and_commit()", "call fail()"],
        &["call pay()", "begin", BLOCK, "rollback"],
        &[BLOCK, "commit"],
        &[&atomic, "call changing()"],
        &["call changing()"],
        &[&committing, "call changing()"],
        &["call changing()"],
        &[&atomic],
        &["select upgrade()", "call changing()"],
        &["call with_helper()"],
        &["call forget()"],
        &["call german()"],
        &[DYNAMIC],
        &["begin", DYNAMIC, "commit"],
        &["begin", DYNAMIC, "call fail()", "commit"],
        &[DYNAMIC, "call orphan()"],
        &["select run('select 1 / 0')"],
    ] {
        let steps = [batch(texts), pipeline(texts), q(&texts.join(";"))];
        for (form, step) in steps.iter().enumerate() {
            let mut results = Vec::new();
            for wire in [&mut routed, &mut direct] {
                wire.query("delete from payment").await;
                let response = step.on(wire).await;
                wire.query("rollback").await;
                results.push((response, wire.value("select count(*) from payment").await));
            }
            assert_eq!(results[0], results[1], "{texts:?} in form {form}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_canceled_commit_stays_invisible_until_it_has_its_quorum() {
    let bank = bank().await;
    let old = bank.stall_primary().await;
    let endpoint = bank.endpoint(bank.others(old.node)[0]);
    let mut wire = login(&endpoint, "canceled").await;
    let (pid, key) = (wire.pid, wire.key.clone());
    let (response, ()) = tokio::join!(wire.query(PAY), async {
        await_waiting(old.node, 1).await;
        cancel(endpoint.port, pid, &key).await;
    });
    assert_eq!(
        (sqlstates(&response), response.last().unwrap().as_str()),
        (vec!["08007"], "the end")
    );
    // A client that disconnects does not end the wait either.
    let mut leaving = login(&endpoint, "leaving").await;
    leaving.send(&q(PAY).into_bytes()).await;
    await_waiting(old.node, 2).await;
    drop(leaving);
    let listed = "select count(*) from synapsedb.activity where application_name = 'leaving' and router is not null";
    await_rows(&old.node.agent_server(), listed, &["0"]).await;
    assert!(endpoint.rows(PAYMENTS).await.is_empty());
    bank.replace(&old).await;
    bank.restart(&old, &["discarded"; 2]).await;
    bank.assert_rows(PAYMENTS, &[] as &[&str]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restarted_server_shows_an_unconfirmed_commit_only_once_a_majority_has_it() {
    let bank = Bank::start(3, |node| {
        node.configure("router.write_wait_ms", 2_000);
        node.slow_disk(Duration::ZERO);
    })
    .await;
    bank.node(1).sql(SCHEMA).await;
    bank.all_show(PAYMENTS, &[]).await;
    let primary = bank.primary(bank.node(1)).await;
    let endpoint = bank.endpoint(primary);
    let mut wire = login(&endpoint, "unconfirmed").await;
    // The other agents keep granting the lease, but cannot sync their spools.
    let others = bank.others(primary);
    others.iter().for_each(|node| node.hang_disk(true));
    wire.send(&q(PAY).into_bytes()).await;
    kill(&[waiting_session(primary, WAITS).await]);
    await_rows(&primary.agent_server(), PAYMENTS, &["unconfirmed 1"]).await;
    for _ in 0..3 {
        let result = endpoint.try_rows(PAYMENTS).await;
        assert!(result.is_err(), "{result:?}");
    }
    others.iter().for_each(|node| node.hang_disk(false));
    await_rows(&endpoint, PAYMENTS, &["unconfirmed 1"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pipelined_transaction_never_commits_in_part() {
    let cluster = cluster_with_one_connection().await;
    let (node, endpoint) = (cluster.node(1), cluster.write_endpoint());
    let slow = "insert into payment select 'slow' from pg_sleep(600)";
    let grouped = |groups: &[&[&str]]| {
        let request = |texts: &&[&str]| {
            texts.iter().flat_map(|sql| statement(sql)).chain([sync()]).collect::<Vec<_>>()
        };
        x(groups.iter().flat_map(request).collect::<Vec<_>>())
    };
    // The server connection is lost at each statement in turn.
    for at in 0..4 {
        let mut inserts = [PAY; 4];
        inserts[at] = slow;
        let [first, second, third, fourth] = inserts;
        for step in [
            grouped(&[&["begin", first], &[second], &[third], &[fourth], &["commit"]]),
            grouped(&[&["begin"], &[first], &[second, third], &[fourth, "commit"]]),
        ] {
            let mut wire = login(&endpoint, "lost").await;
            let (response, ()) = tokio::join!(step.on(&mut wire), async {
                let pid = waiting_session(node, "wait_event = 'PgSleep'").await;
                node.agent_server()
                    .sql(&format!(
                        "select synapsedb.abort_backend({pid}), pg_terminate_backend({pid}, 30000)"
                    ))
                    .await;
            });
            assert_eq!(sqlstates(&response)[0], "40001", "{at}: {response:?}");
            assert!(!response.contains(&"C COMMIT".to_owned()), "{at}: {response:?}");
            assert!(node.rows(PAYMENTS).await.is_empty(), "{at}: {response:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_statement_commits_after_a_refused_begin() {
    let cluster = cluster_with_one_connection().await;
    let (node, endpoint) = (cluster.node(1), cluster.write_endpoint());
    // The pool has a connection for the statements after the BEGIN.
    for (begin, is_alone) in [
        (q("begin"), true),
        (batch(&["begin"]), true),
        (batch(&["begin", PAY]), false),
        (q(&format!("begin; {PAY}")), false),
    ] {
        let (mut wire, _) = Wire::login(&endpoint, &[("statement_timeout", "200")]).await;
        let mut holder = login(&endpoint, "holder").await;
        holder.query("begin; select 1").await;
        let response = begin.on(&mut wire).await;
        assert_eq!((sqlstates(&response), wire.status), (vec!["57014"], b'E'));
        holder.query("rollback").await;
        let response = pipeline(&[PAY, "commit"]).on(&mut wire).await;
        assert_eq!(sqlstates(&response), [if is_alone { "08006" } else { "25P02" }]);
        assert!(node.rows(PAYMENTS).await.is_empty());
    }
    // A statement that arrives while its BEGIN waits belongs to that block.
    let (mut wire, _) = Wire::login(&endpoint, &[("statement_timeout", "3s")]).await;
    let mut holder = login(&endpoint, "holder").await;
    holder.query("begin; select 1").await;
    wire.send(&q("begin").into_bytes()).await;
    tokio::time::sleep(Duration::from_millis(100)).await;
    wire.send(&q(PAY).into_bytes()).await;
    assert_eq!((sqlstates(&wire.answer(2).await), wire.status), (vec!["57014", "25P02"], b'E'));
    holder.query("rollback").await;
    // A client can repeat a BEGIN that was refused, and a whole transaction.
    let (mut wire, _) = Wire::login(&endpoint, &[("statement_timeout", "200")]).await;
    let mut holder = login(&endpoint, "holder").await;
    holder.query("begin; select 1").await;
    assert_eq!(wire.query(&format!("begin; {PAY}; commit")).await.last().unwrap(), "Z I");
    assert_eq!(batch(&["begin", PAY, "commit"]).on(&mut wire).await.last().unwrap(), "Z I");
    let response = pipeline(&["begin", PAY, "commit"]).on(&mut wire).await;
    assert_eq!((sqlstates(&response), wire.status), (vec!["57014", "25P02"], b'I'));
    assert_eq!(wire.query("begin").await.last().unwrap(), "Z E");
    holder.query("rollback").await;
    eventually("BEGIN succeeds", NOTICED, async || {
        let response = wire.query("begin").await;
        assert_ne!(sqlstates(&response), ["25P02"]);
        (response == ["C BEGIN", "Z T"]).then_some(()).ok_or(response.concat())
    })
    .await;
}
