//! Writers at the endpoint cannot outrun all possible successors of the primary.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use synapsedb_dev::eventually;

use crate::{NOTICED, cluster};

const DELAY: &str = "synapsedb_replication_flow_control_delay_seconds";
const INSERT: &str = "insert into slow default values";

/// A peer applies at most 20 rows per second.
const SCHEMA: &str = "create table slow (id serial primary key);
    create function pause() returns trigger language plpgsql as 'begin perform pg_sleep(0.05); return new; end';
    create trigger pause before insert on slow for each row execute function pause();
    alter table slow enable replica trigger pause";

#[tokio::test(flavor = "multi_thread")]
async fn the_backlog_of_slow_peers_stays_short() {
    let cluster = cluster(3).await;
    let endpoint = cluster.write_endpoint();
    endpoint.sql(SCHEMA).await;
    cluster.all_show("select count(*) from slow", &["0"]).await;
    let longest_delay = async || {
        let delays = join_all(cluster.nodes().iter().map(|node| node.metric(DELAY, ""))).await;
        delays.into_iter().fold(0.0, f64::max)
    };
    let written = AtomicU64::new(0);
    // Together, the writers would commit up to 80 rows per second.
    let write = async |number: u32| {
        let session = endpoint.session().await;
        let options = ["create temp table pin ()", "set synapsedb.report_token = on"];
        if let Some(option) = options.get(number as usize) {
            session.rows(option).await.unwrap();
        }
        loop {
            match number % 3 {
                0 => session.batch_execute(INSERT).await.unwrap(),
                1 => drop(session.query(INSERT, &[]).await.unwrap()),
                _ => session.batch_execute(&format!("begin; {INSERT}; commit")).await.unwrap(),
            }
            written.fetch_add(1, Ordering::Relaxed);
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    let observe = async {
        eventually("writers are delayed", NOTICED, async || {
            (longest_delay().await > 0.0).then_some(()).ok_or("no delay".to_owned())
        })
        .await;
        eventually("a successor has less than 4 s of backlog", NOTICED, async || {
            let (written, mut counts) = (written.load(Ordering::Relaxed), Vec::<u64>::new());
            for node in cluster.nodes() {
                counts.push(node.value("select count(*) from slow").await.parse().unwrap());
            }
            counts.sort_unstable();
            let is_short = written >= 300 && counts[1] + 80 >= written;
            is_short.then_some(()).ok_or(format!("{counts:?} of {written} rows"))
        })
        .await;
    };
    tokio::select! {
        _ = join_all((0..8).map(write)) => {}
        () = observe => {}
    }
    eventually("the delay has ended", NOTICED, async || {
        let delay = longest_delay().await;
        (delay == 0.0).then_some(()).ok_or(format!("{delay} s"))
    })
    .await;
    cluster.assert_equal_rows().await;
}
