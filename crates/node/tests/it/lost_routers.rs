//! The locks of a transaction whose router, on another host, has stalled or lost contact with the primary.

use std::time::{Duration, Instant};

use synapsedb_dev::eventually;

use crate::NOTICED;

const UPDATE: &str = "update stock set n = n + 1 returning n";
/// Longer than a failover takes to start.
const STALL: Duration = Duration::from_millis(1500);
/// A busy machine can extend the stall beyond what a router may miss.
const STALL_MAX: Duration = Duration::from_millis(2200);

#[tokio::test(flavor = "multi_thread")]
async fn locks_survive_a_stall_of_their_router_but_not_a_broken_link() {
    let Some(hosts) = crate::hosts(3) else { return };
    hosts.create(3).await;
    let primary = hosts.primary(1).await;
    let (other, server) = (primary % 3 + 1, hosts.server(primary));
    let table = "create table stock (n int primary key); insert into stock values (0)";
    hosts.write_endpoint(primary).sql(table).await;
    // TCP keepalives would take longer than this timeout.
    let update = format!("set lock_timeout = '60s'; {UPDATE}");
    let await_waiter = async || {
        let waiting = "select count(*) from pg_locks where waitstart < now() - interval '1 s'";
        eventually("a session waits", NOTICED, async || server.shows(waiting, &["1"]).await).await;
    };

    let holder = hosts.write_endpoint(other).session().await;
    holder.rows(&format!("begin; {UPDATE}")).await.unwrap();
    let (before, ()) = tokio::join!(server.value(&update), async {
        await_waiter().await;
        let started = Instant::now();
        hosts.freeze(other, Some("synapsedb"), true).unwrap();
        tokio::time::sleep(STALL).await;
        hosts.freeze(other, Some("synapsedb"), false).unwrap();
        let is_short = started.elapsed() < STALL_MAX;
        let committed = holder.rows("commit").await;
        assert!(committed.is_ok() || !is_short, "{committed:?}");
    });

    let holder = hosts.write_endpoint(other).session().await;
    holder.rows(&format!("begin; {UPDATE}")).await.unwrap();
    let (after, ()) = tokio::join!(server.value(&update), async {
        await_waiter().await;
        hosts.partition(&[primary], &[other]);
    });
    assert_eq!(after.parse::<i32>().unwrap(), before.parse::<i32>().unwrap() + 1);
}
