//! Node 2 applies the conflicting transactions of two origins concurrently.

use synapsedb_dev::eventually;

use super::fixture::{catch_up, run, start, warm_up};
use crate::NOTICED;

const SCHEMA: &str = "
    create table latch (id int primary key, n int);
    insert into latch values (1, 0);
    create table lease (id serial primary key, name text unique)";
const PASS_LATCH: &str = "update latch set n = n + 1";
const IS_HELD: &str =
    "select wait_event_type from pg_stat_activity where application_name = 'synapsedb apply 1'";
const SLOW: &str = "synapsedb_replication_slow_transactions_total";

/// Node 2 has checked the insert for conflicts, but has not run it yet, when the later transaction of node 3 arrives.
#[tokio::test(flavor = "multi_thread")]
async fn an_insert_in_flight_loses_to_a_later_delete_or_claim() {
    let cluster = start(|_| {}).await;
    let (replica, rival) = (cluster.node(2), cluster.node(3));
    run(&cluster, SCHEMA).await;
    for (loser, winner) in [
        ("(-1, 'a')", "(-1, 'b'); delete from lease where id = -1"),
        ("(-2, 'c')", "(0, 'c'); update lease set name = 'd' where id = 0"),
    ] {
        warm_up(&cluster, &format!("{PASS_LATCH}; insert into lease default values")).await;
        let holder = replica.session().await;
        holder.rows("begin; select from latch for update").await.unwrap();
        rival.pause_idle_agent().await;
        cluster.node(1).sql(&format!("{PASS_LATCH}; insert into lease values {loser}")).await;
        eventually("the insert is in flight", NOTICED, async || {
            replica.agent_server().shows(IS_HELD, &["Lock"]).await
        })
        .await;
        let slow = replica.metric(SLOW, "").await;
        rival.sql(&format!("insert into lease values {winner}; call deposit(3)")).await;
        let prefix = rival.value("table prefix").await;
        rival.resume();
        eventually("node 2 has started the later transaction", NOTICED, async || {
            if replica.metric(SLOW, "").await > slow {
                return Ok(());
            }
            replica.shows("table prefix", &[prefix.as_str()]).await
        })
        .await;
        holder.rows("select pg_sleep(0.3); rollback").await.unwrap();
        catch_up(&cluster).await;
        cluster.all_show("table prefix", &[prefix.as_str()]).await;
        assert_eq!(replica.value("select count(*) from lease where id < 0").await, "0", "{winner}");
    }
    cluster.assert_equal_rows().await;
}
