//! Backups and point-in-time recovery of partially stored tables.

use synapsedb_dev::{Cluster, HttpPort, eventually};

use super::{assert_references, assert_stored, await_owners, await_placement, distribute};
use crate::NOTICED;
use crate::sharding::faults::command;
use crate::sharding::{Sharded, retry, run};

const SETUP: &str = "create type mood as enum ('calm');
    create extension citext;
    create table early (k text, at timestamptz default '2020-01-01', v int, note text, mood mood default 'calm',
        name citext default (array['a', 'B', 'c'])[1 + floor(3 * random())], primary key (name, k, at));
    create table blocked (id int primary key);
    create type size as enum ('big');
    create table converted (k int primary key, n int);
    create function lowest() returns int stable return 0;
    create table labeled (k int primary key check (k > lowest()), size size default 'big');
    insert into converted select g, g from generate_series(1, 50) g;
    insert into labeled select generate_series(1, 50);
    create table late (k int primary key, v int);
    insert into early (k, v, note) select g, g, e'a\\n\"\\\\é' from generate_series(1, 1200) g;
    insert into late select g, g from generate_series(1, 200) g;
    create table child (k int primary key references labeled);
    insert into child select generate_series(1, 20);
    select synapsedb.distribute('early', 'k')";
const ROWS: &str = "select t::text from renamed t union all select t::text from late t
    union all select t::text from converted t union all select t::text from labeled t
    union all select t::text from child t order by 1";

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_has_every_shard_as_of_its_target() {
    let sharded = Sharded::start(SETUP).await;
    let (cluster, session) = (&sharded.cluster, sharded.session().await);
    distribute(cluster, &[("early", "k"), ("converted", "k"), ("labeled", "k")], 2).await;
    // The primary archives its own writes to other shards, its votes, and the rows that it skips.
    command(cluster, &["backup", "now", "--node", &sharded.nodes[0].to_string()]).await;
    distribute(cluster, &[("late", "k")], 2).await;
    for key in 1..12 {
        retry(&session, &format!("update early set v = -v where k = '{key}'")).await;
        retry(&session, &format!("delete from early where k in ('2{key}', '3{key}')")).await;
    }
    for sql in [
        "delete from early where v > 1100",
        "insert into child select generate_series(21, 35)",
        "alter table early add added int default 5",
        "alter table early rename v to w",
        "alter table early rename to renamed",
        "update renamed set added = null, at = at + '1 day' where w % 9 = 0",
    ] {
        retry(&session, sql).await;
    }
    converts_rows(&sharded).await;
    retry(&session, "create or replace function lowest() returns int stable return 99").await;
    let (expected, time) = (retry(&session, ROWS).await, retry(&session, "select now()").await);
    retry(&session, "truncate late").await;
    retry(&session, "insert into late select generate_series(1, 30)").await;
    retry(&session, "delete from renamed").await;
    command(cluster, &["backup", "point", "emptied"]).await;
    command(cluster, &["backup", "verify"]).await;
    let dump = cluster.command(&["backup", "dump", "emptied", "-t", "late", "-t", "renamed"]);
    assert_eq!(dump.lines().filter(|line| line.contains('\t')).count(), 30);

    crate::backup::restore(cluster, &time[0]).await;
    // The agents may not have read their catalogs yet.
    let first = run(&sharded.session().await, "select count(*) from late").await;
    assert!(!format!("{first:?}").contains("the placement of table"), "{first:?}");
    assert_eq!(retry(&sharded.session().await, ROWS).await, expected);
    cluster.all_show("select relchecks from pg_class where relname = 'labeled'", &["1"]).await;
    let relaxed = "create or replace function lowest() returns int stable return 0";
    retry(&sharded.session().await, relaxed).await;
    await_placement(cluster, 3, 2).await;
    assert_stored(cluster, "renamed", 2).await;
    assert_references(cluster, "labeled", 36).await;
    recovers_unapplied_changes(cluster).await;
    keeps_the_last_copy(cluster).await;
}

/// DDL changes the archived rows without writing them. `renamed` keeps the entries of the backup.
async fn converts_rows(sharded: &Sharded) {
    let (cluster, session) = (&sharded.cluster, sharded.session().await);
    let archiver = cluster.node(sharded.nodes[0]).agent_server();
    // The agent waits for this transaction before it archives the rows again.
    let writer = archiver.session().await;
    retry(
        &writer,
        "begin; select pg_current_xact_id(); lock synapsedb.stream_control in row exclusive mode",
    )
    .await;
    retry(&session, "alter table converted alter n type bigint using n * 100").await;
    command(cluster, &["backup", "point", "converting"]).await;
    retry(&writer, "rollback").await;
    retry(&session, "alter type size rename value 'big' to 'large'").await;
    retry(&session, "delete from converted where k % 7 = 0").await;
    eventually("the rows are archived again", NOTICED, async || {
        archiver.shows("table synapsedb.stale_archive", &[]).await
    })
    .await;
    let data = cluster.data().to_str().unwrap();
    let dump = cluster.binary().output(&["backup", "dump", "converting", "--data", data]);
    assert!(format!("{dump:?}").contains("had not been archived again"), "{dump:?}");
}

/// The archiving node has received updates of shards that it lacks, but has not applied them.
async fn recovers_unapplied_changes(cluster: &Cluster) {
    crate::failover::pause(cluster).await;
    await_owners(cluster, 3).await;
    let session = cluster.write_endpoint().session().await;
    let primary: u16 = retry(&session, "select node from synapsedb.node").await[0].parse().unwrap();
    let archiver = cluster.node(primary % 3 + 1);
    command(cluster, &["backup", "now", "--node", &archiver.number().to_string()]).await;
    let owned = format!(
        "select k from late, synapsedb.shards where shard = synapsedb.shard_of(k) and owner = {primary}"
    );
    let (keys, blocker) = (retry(&session, &owned).await.join(", "), archiver.session().await);
    let expected =
        retry(&session, &format!("select sum(v) from late where k not in ({keys})")).await;
    retry(&blocker, "begin; lock blocked").await;
    retry(&session, "insert into blocked values (1)").await;
    retry(&session, &format!("update late set v = 0 where k in ({keys})")).await;
    eventually("the archive has the update", NOTICED, async || {
        command(cluster, &["restore", "latest", "--plan"]).await;
        let dump = cluster.command(&["backup", "dump", "latest", "-t", "late"]);
        let sum: i64 =
            dump.lines().filter_map(|line| line.split_once('\t')?.1.parse::<i64>().ok()).sum();
        (sum.to_string() == expected[0]).then_some(()).ok_or(sum.to_string())
    })
    .await;
    archiver.stop();
    drop(blocker);
    crate::backup::restore(cluster, "latest").await;
    assert_eq!(
        retry(&cluster.write_endpoint().session().await, "select sum(v) from late").await,
        expected
    );

    // An unapplied change of placement must not replace the placement of the restore.
    await_placement(cluster, 3, 2).await;
    let replicas =
        "select count(*) from synapsedb.shard_replicas where relation = 'public.late'::regclass";
    cluster.all_show(replicas, &["128"]).await;
    let outdated = r#"select from synapsedb.set_placements('{"public.late": null}', 1)"#;
    let rows =
        archiver.agent_server().rows(&format!("begin; {outdated}; {replicas}; rollback")).await;
    assert_eq!(rows.concat(), "128");
}

async fn keeps_the_last_copy(cluster: &Cluster) {
    cluster.node(3).stop();
    eventually("the loss is reported", NOTICED, async || {
        let status = cluster.node(1).http(HttpPort::Raft, "/status").await;
        let nodes = &status["components"]["shards"]["status"]["last_copies"];
        (*nodes == serde_json::json!([1, 2])).then_some(()).ok_or(nodes.to_string())
    })
    .await;
    let removal =
        cluster.binary().output(&["node", "part", "2", "--data", cluster.data().to_str().unwrap()]);
    assert!(format!("{removal:?}").contains("no other running node has"), "{removal:?}");
}
