//! Where transactions run, and how they commit.

use futures_util::SinkExt;

use super::{Sharded, assert_refused, attempt, retry, run};

const SETUP: &str = "create table kind (id int primary key); insert into kind values (1), (2);
    create table t (k int, id serial primary key, kind int default 1 references kind on delete cascade, v int);
    create table late (k int primary key); create unlogged table scratch (v int);
    create function put(k int) returns void language sql as 'insert into t (k) values (k)';
    create procedure put_one(k int) language sql as 'select put(k)';
    create procedure put_and_commit(k int) language plpgsql as 'begin perform put(k); commit; end';
    create function put_late() returns trigger language plpgsql as 'begin perform put(new.k); return null; end';
    select synapsedb.distribute('t', 'k')";
const NODE: &str = "(select node from synapsedb.node)";

#[tokio::test(flavor = "multi_thread")]
async fn transactions_run_on_the_shard_owner_and_take_a_vote_if_their_writes_require_it() {
    let sharded = Sharded::start(SETUP).await;
    routes(&sharded).await;
    votes(&sharded).await;
    limits(&sharded).await;
    notifications(&sharded).await;
    sharded.assert_agreement().await;
}

async fn routes(sharded: &Sharded) {
    let (reader, mut count) = (sharded.session().await, 0);
    for endpoint in [sharded.cluster.write_endpoint(), sharded.cluster.split_endpoint()] {
        let session = endpoint.session().await;
        let prepared = session
            .prepare(&format!("insert into t (v, k) values (0, $1) returning {NODE}"))
            .await
            .unwrap();
        for (node, key) in sharded.nodes.into_iter().zip(sharded.keys) {
            let (insert, node_query) = (
                format!("insert into t values ({key}) returning {NODE}"),
                format!("select {NODE}"),
            );
            assert_eq!(
                session.query_one(&prepared, &[&key]).await.unwrap().get::<_, i32>(0),
                i32::from(node)
            );
            for statements in [
                &[insert.as_str()][..],
                &["begin", "select from kind where false", "savepoint s", &insert, "commit"],
                &[
                    "begin",
                    &format!("select from t where k = '{key}' and v = 9 for update"),
                    &node_query,
                    "commit",
                ],
                &[&format!("begin; update t set v = 1 where t.k = {key}; {node_query}; commit")],
                &[
                    "begin",
                    &format!("set local synapsedb.shard_key = {key}"),
                    &node_query,
                    "commit",
                ],
            ] {
                assert_eq!(
                    attempt(&session, statements).await,
                    Ok(vec![node.to_string()]),
                    "{statements:?}"
                );
            }
            count += 3;
            assert_eq!(retry(&reader, "select count(*) from t").await, [count.to_string()]);
        }
    }
    assert_eq!(
        sharded.global_commits().await,
        0.0,
        "a serial key and an undistributed parent need no vote"
    );
}

async fn votes(sharded: &Sharded) {
    let (session, [a, b, c]) = (sharded.session().await, sharded.keys);
    retry(
        &session,
        "create constraint trigger late after insert on late initially deferred
        for each row execute function put_late()",
    )
    .await;
    for sql in [
        format!("select put({b})"),
        format!("call put_one({b})"),
        format!("insert into late values ({c})"),
        format!("insert into t values ({b}), ({c})"),
        format!("insert into t values ({b}, -1)"),
        format!("update t set k = {a} where k = {b}"),
        format!("insert into t values ({b}); insert into kind values (3)"),
        format!("begin isolation level serializable; insert into t values ({b}); commit"),
        format!("begin; set constraints all immediate; select put({b}); commit"),
        format!("select from t where k + 0 = {c} for update; insert into kind values (4)"),
        "delete from kind where id = 2".to_owned(),
        "truncate t".to_owned(),
    ] {
        let before = sharded.global_commits().await;
        retry(&session, &sql).await;
        assert_eq!(sharded.global_commits().await - before, 1.0, "{sql}");
    }
    let is_aborted = |result: Result<u64, tokio_postgres::Error>| {
        result
            .inspect_err(|error| assert_eq!(error.code().unwrap().code(), "40001", "{error:?}"))
            .is_err()
    };
    while is_aborted(session.execute("select put($1)", &[&c]).await) {}
    let copy = async || {
        let mut copy = std::pin::pin!(session.copy_in("copy t (k) from stdin").await?);
        copy.send(bytes::Bytes::from(format!("{a}\n{b}\n\\N\n"))).await?;
        copy.finish().await
    };
    while is_aborted(copy().await) {}
    retry(&session, "alter table t add w int; update t set w = 5").await;
    sharded.cluster.all_show("select count(*), sum(w) from t", &["4|20"]).await;
}

async fn limits(sharded: &Sharded) {
    let (session, [_, b, c]) = (sharded.session().await, sharded.keys);
    let direct = sharded.cluster.node(sharded.nodes[1]).session().await;
    retry(&direct, &format!("select put({b})")).await;
    for sql in [&format!("select put({c})"), "insert into kind values (9)"] {
        assert_refused(&direct, sql, "needs the votes").await;
    }
    assert_refused(&session, &format!("call put_and_commit({b})"), "needs the votes").await;
    assert_refused(&session, &format!("select put({b}); notify news"), "NOTIFY").await;
    assert_refused(
        &session,
        &format!("select put({b}); reset all; select put({c})"),
        "needs the votes",
    )
    .await;
    for key in sharded.keys {
        let insert = format!("insert into t values ({key}) returning id");
        let currval = "select currval(pg_get_serial_sequence('t', 'id'))";
        let values = attempt(&session, &[&insert, "select lastval()", currval]).await.unwrap();
        assert_eq!([&values[0]; 2], [&values[1], &values[2]]);
    }
    let insert = |returned| format!("insert into t values ({b}) returning {returned}");
    for [first, second] in
        [[insert("id").as_str(), "select lastval()"], ["select now()", &insert("now()")]]
    {
        let values = attempt(&session, &["begin", first, second, "commit"]).await.unwrap();
        assert_eq!(values[0], values[1], "{second}");
    }
    assert_refused(&session, "begin; lock table t", "cannot lock distributed table").await;
    let statements = [
        "begin",
        &format!("delete from t where k = {b}"),
        "insert into scratch values (1)",
        "commit",
    ];
    attempt(&session, &statements[..2]).await.unwrap();
    assert_eq!(run(&session, statements[2]).await.unwrap_err().0, "40001");
    retry(&session, "rollback").await;
    attempt(&session, &statements).await.unwrap();
    assert_eq!(retry(&session, "table scratch").await, ["1"]);
}

async fn notifications(sharded: &Sharded) {
    let (mut listener, _) =
        crate::router_transparency::wire::Wire::login(&sharded.cluster.write_endpoint(), &[]).await;
    listener.query("listen news").await;
    for key in sharded.keys {
        retry(
            &sharded.session().await,
            &format!("insert into t values ({key}); notify news, 'key {key}'"),
        )
        .await;
        synapsedb_dev::eventually("the notification arrives", crate::NOTICED, async || {
            let lines = listener.query("select").await;
            lines
                .iter()
                .any(|line| line.contains(&format!("key {key}")))
                .then_some(())
                .ok_or(format!("{lines:?}"))
        })
        .await;
    }
}
