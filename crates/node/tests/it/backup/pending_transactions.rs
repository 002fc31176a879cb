//! Recovery includes the archived transactions that the source node had not applied at the recovery target.

use std::time::{Duration, SystemTime};

use synapsedb_cluster::http::api::rfc3339;
use synapsedb_dev::{Cluster, Node, eventually};

use super::copied_store::query_standalone;
use super::{done, refused};
use crate::repl::run;
use crate::{NOTICED, cluster};

const POLICIES: [(&str, &str); 3] = [
    ("counted", "set_delta('counted', 'a')"),
    ("merged", "set_policy('merged', 'merge_columns')"),
    ("earliest", "set_policy('earliest', 'first_write_wins')"),
];
const RESOLVED: &str =
    "select string_agg(a || ':' || b, ' ' order by tableoid::regclass::text, id) from (
    select tableoid, * from counted union all select tableoid, * from earliest
    union all select tableoid, * from merged) t";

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

/// Returns a time at which node 1, which archives, had not applied the conflicting writes of node 2.
async fn write_while_blocked(cluster: &Cluster) -> String {
    let (source, writer) = (cluster.node(1), cluster.node(2));
    source.sql("create table kept (id int primary key, note text); insert into kept values (1), (2), (3)").await;
    source.sql("create table gate (id int primary key); insert into gate values (1)").await;
    for (table, policy) in POLICIES {
        let columns =
            "id int primary key, a int, b int, c char(3) default 'c', d bool default true";
        source.sql(&format!("create table {table} ({columns}); select synapsedb.{policy}")).await;
        source.sql(&format!("insert into {table} values (1, 0, 0), (2, 0, 0)")).await;
    }
    cluster.all_show("select count(*) from earliest", &["2"]).await;
    done(cluster, &["backup", "now"], &["--node", "1"]);
    let writer_blocker = writer.server().session().await;
    writer_blocker.rows("begin; select from gate for update").await.unwrap();
    source.sql("delete from gate").await;
    let blocker = source.server().session().await;
    blocker.rows("begin; select from kept where id = 1 for update").await.unwrap();
    writer.sql("update kept set note = 'pending' where id = 1").await;
    writer.sql("update kept set note = 'loser' where id = 2").await;
    source.sql("update kept set note = 'winner' where id = 2").await;
    writer
        .sql("delete from kept where id = 3; insert into kept select generate_series(4, 1000)")
        .await;
    for (table, _) in POLICIES {
        source.sql(&format!("update {table} set a = a + 1, b = 7 where id = 1")).await;
        writer.sql(&format!("update {table} set a = a + 10")).await;
    }
    drop(writer_blocker);
    let now = writer.value("select now()").await;
    let probed = format!("select written_at > '{now}' from synapsedb.probe where node = 2");
    eventually("a probe is pending too", NOTICED, async || {
        writer.agent_server().shows(&probed, &["t"]).await
    })
    .await;
    writer.sql("create table created as select 'fresh' as word").await;
    writer.sql("create index concurrently built on created (word)").await;
    let target = writer.value("select now()").await;
    writer.sql("insert into kept values (1001, 'too late')").await;
    assert_eq!(source.value("select count(*) from kept").await, "3");
    drop(blocker);
    target
}

#[tokio::test(flavor = "multi_thread")]
async fn dump_extract_and_restore_include_unapplied_transactions() {
    let cluster = cluster(2).await;
    let target = write_while_blocked(&cluster).await;
    let resolved = ["11:0 10:0 1:7 10:0 10:7 10:0"];
    cluster.all_show(RESOLVED, &resolved).await;
    done(&cluster, &["backup", "point"], &["end"]);

    let dump = done(&cluster, &["backup", "dump"], &[&target]);
    for expected in ["1\tpending", "2\twinner", "\n1000\t", "\nfresh\n", "CREATE INDEX built"] {
        assert!(dump.contains(expected), "{expected} is missing: {dump}");
    }
    assert!(
        !dump.contains("too late") && !dump.contains("\n3\t") && !dump.contains("synapsedb."),
        "{dump}"
    );
    let error = refused(&cluster, &["backup", "dump"], &["end", "--database", "absent"]);
    assert!(error.contains("database \"absent\" did not exist at"), "{error}");

    let [dir, store] = ["standalone", "backups"].map(|name| cluster.data().join(name));
    cluster.stop();
    let extract =
        ["backup", "extract", &target, dir.to_str().unwrap(), "--from", store.to_str().unwrap()];
    for option in ["--agent-role", "--main-database"] {
        let error = refused(&cluster, &extract, &[option, "absent"]);
        assert!(error.contains("\"absent\" does not exist"), "{error}");
    }
    done(&cluster, &extract, &[]);
    assert_eq!(query_standalone(cluster.node(1), &dir), b"1000\n");

    done(&cluster, &["restore"], &[&target, "--yes"]);
    cluster.start().await;
    let notes = "select count(*), string_agg(note, ' ' order by id) from kept";
    cluster.all_show(notes, &["999|pending winner"]).await;
    cluster.all_show(RESOLVED, &resolved).await;
    cluster.all_show("select count(*) from synapsedb.conflict", &["4"]).await;
}
