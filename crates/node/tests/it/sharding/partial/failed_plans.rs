//! A session survives the failure of the hidden EXPLAIN that precedes its statement. The tables are in `shop.sql`.

use synapsedb_dev::{Node, eventually};

use crate::NOTICED;
use crate::sharding::{Sharded, attempt, retry};

/// This query needs a plan, which waits for a lock on `kind` before it fails.
const INVALID: &str = "select distinct missing from account, kind";

pub(super) async fn check(sharded: &Sharded) {
    concurrent_ddl_makes_the_catalog_stale(sharded).await;
    the_error_is_long(sharded).await;
    a_sync_follows_the_query(sharded).await;
    the_client_disconnects(sharded).await;
}

async fn concurrent_ddl_makes_the_catalog_stale(sharded: &Sharded) {
    let (session, definer) = (sharded.session().await, sharded.session().await);
    let primary = sharded.cluster.node(sharded.nodes[0]);
    let locker = primary.session().await;
    retry(&session, "select count(*) from account, kind").await;
    retry(&locker, "begin; lock kind").await;
    let define = async {
        await_blocked_plans(primary, "1").await;
        retry(&definer, "create function concurrent() returns int return 1").await;
        retry(&locker, "rollback").await;
    };
    assert_eq!(tokio::join!(attempt(&session, &[INVALID]), define).0.unwrap_err().0, "42703");
    assert_eq!(retry(&session, "select concurrent()").await, ["1"]);
    let replicated = "select to_regproc('concurrent')";
    sharded.cluster.all_show(replicated, &["concurrent"]).await;
}

async fn the_error_is_long(sharded: &Sharded) {
    let (session, keys) = (sharded.session().await, "1234,".repeat(20_000));
    for verb in ["select distinct k from account, kind", "delete from account"] {
        let sql = format!("{verb} where k = any ('{{{keys}}}')");
        let (code, message) = attempt(&session, &[&sql]).await.unwrap_err();
        assert_eq!((code.as_str(), message.contains(&keys)), ("22P02", true), "{verb}");
    }
    assert_eq!(retry(&session, "select 1").await, ["1"]);
}

async fn a_sync_follows_the_query(sharded: &Sharded) {
    let session = sharded.session().await;
    let pipeline = async {
        tokio::join!(biased; session.rows(INVALID), session.check_connection(), session.rows("select 1"))
    };
    let (failed, sync, next) = tokio::time::timeout(NOTICED, pipeline).await.unwrap();
    assert_eq!(failed.unwrap_err().code().unwrap().code(), "42703");
    sync.unwrap();
    assert_eq!(next.unwrap(), ["1"]);
}

async fn the_client_disconnects(sharded: &Sharded) {
    let (session, primary) = (sharded.session().await, sharded.cluster.node(sharded.nodes[0]));
    let locker = primary.session().await;
    retry(&locker, "begin; lock kind").await;
    tokio::select! {
        result = attempt(&session, &[INVALID]) => panic!("the plan has not waited: {result:?}"),
        () = await_blocked_plans(primary, "1") => {}
    }
    drop(session);
    await_blocked_plans(primary, "0").await;
}

async fn await_blocked_plans(node: &Node, count: &str) {
    let sql = "select count(*) from pg_stat_activity
        where wait_event = 'relation' and query ilike 'explain%distinct missing%'";
    eventually("the number of blocked plans", NOTICED, async || node.shows(sql, &[count]).await)
        .await;
}
