//! A restored node serves nothing until it has applied the archived transactions that precede the recovery target.

use std::time::{Duration, SystemTime};

use synapsedb_cluster::http::api::rfc3339;
use synapsedb_dev::{Node, eventually};

use super::{done, refused};
use crate::repl::run;
use crate::{NOTICED, cluster};

#[tokio::test(flavor = "multi_thread")]
async fn endpoints_backups_and_verification_wait_for_the_recovery_target() {
    let cluster = cluster(2).await;
    // Apply workers wait while this file exists.
    let barrier = cluster.data().join("barrier");
    let setup = format!(
        "create table late (id int primary key); grant all on late to public;
         create function pause() returns trigger language plpgsql as $$ begin
             while (pg_stat_file('{}', true)).size is not null loop perform pg_sleep(0.1); end loop;
             return new;
         end $$;
         create trigger pause before insert on late for each row execute function pause();
         alter table late enable replica trigger pause",
        barrier.display()
    );
    cluster.node(1).agent_server().sql(&setup).await;
    let count = "select count(*) from late";
    cluster.all_show(count, &["0"]).await;
    done(&cluster, &["backup", "now"], &["--node", "1"]);
    std::fs::write(&barrier, "").unwrap();
    cluster.node(2).sql("insert into late values (1)").await;
    let target = rfc3339(SystemTime::now() + Duration::from_millis(10));
    let paused = "select count(*) > 0 from pg_stat_activity where wait_event = 'PgSleep'";
    let await_pause = async |number| {
        let is_paused = async || cluster.node(number).agent_server().shows(paused, &["t"]).await;
        eventually("the apply worker waits", NOTICED, is_paused).await;
    };
    await_pause(1).await;
    done(&cluster, &["restore"], &["latest", "--plan"]);
    cluster.stop();
    done(&cluster, &["restore"], &[&target, "--yes"]);
    cluster.nodes().iter().for_each(Node::start);
    await_pause(1).await;
    await_pause(2).await;

    let [write, read] = [cluster.write_endpoint(), cluster.read_endpoint()];
    let responses = tokio::join!(write.try_rows(count), read.try_rows(count));
    assert!(matches!(responses, (Err(_), Err(_))), "{responses:?}");
    let error = refused(&cluster, &["backup", "now"], &["--node", "1"]);
    assert!(error.contains("recovery target"), "{error}");
    assert_ne!(run(&cluster, &["verify"], &[]).0, 0);

    std::fs::remove_file(&barrier).unwrap();
    cluster.wait_ready().await;
    assert_eq!([write.value(count).await, read.value(count).await], ["1", "1"]);
}
