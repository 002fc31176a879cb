//! A local write also counts if it occurs after a remote write was resolved but before that write is applied.

use std::time::Duration;

use synapsedb_dev::client::Session;
use synapsedb_dev::{Cluster, Node, eventually, try_eventually};

use super::cluster;
use crate::NOTICED;
use crate::bad_input::late::{FORGETTING, everything_was_seen};
use crate::bad_input::{only_here, retry_all};
use crate::conflicts::concurrently;

/// Of two writers' rows, the larger wins; a delete wins over some rows, and loses to the others.
const SET_UP: &str = "
    create table windowed (id int primary key, v text);
    create table windowed_seen (id serial primary key);
    create function window_merge(a jsonb, b jsonb) returns jsonb language sql as $$
        select case when (coalesce(a, b) ->> 'id')::int in (2, 3, 11, 31) and (a is null or b is null) then null
            when a is null then b when b is null or a ->> 'v' > b ->> 'v' then a else b end $$;
    insert into windowed values (1, 'old'), (3, 'old'), (11, 'old'), (31, 'old');
    select synapsedb.set_policy('windowed', 'function(public.window_merge)')";

/// Makes apply workers wait before each insert until the advisory lock is free.
const WAIT: &str = "
    create function window_wait() returns trigger language plpgsql as
        $$ begin perform pg_advisory_xact_lock(7077); return new; end $$;
    create trigger window_wait before insert on windowed for each row execute function window_wait();
    alter table windowed enable replica trigger window_wait";

/// Redefines the merge function so that it cannot resolve any conflict.
const BREAK: &str = "
    create or replace function window_merge(a jsonb, b jsonb) returns jsonb language plpgsql as
        $$ begin raise exception 'no merge today'; end $$";

/// Redefines the merge function so that a delete wins.
const MEND: &str = "
    create or replace function window_merge(a jsonb, b jsonb) returns jsonb language sql as
        $$ select case when a is not null and b is not null then a end $$";

async fn waits(node: &Node) {
    let blocked = "select count(*) from pg_locks where locktype = 'advisory' and objid = 7077 and not granted";
    eventually("an applier waits", NOTICED, async || node.shows(blocked, &["1"]).await).await;
}

/// A lock that makes the apply workers of node 1 wait before each insert.
struct Hold {
    holder: Session,
}

impl Hold {
    async fn on(&self) {
        self.holder.batch_execute("select pg_advisory_lock(7077)").await.unwrap();
    }

    async fn off(&self) {
        self.holder.batch_execute("select pg_advisory_unlock(7077)").await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn local_writes_made_while_a_remote_row_is_in_flight_take_part_in_resolution() {
    let (cluster, _turn) = cluster().await;
    let here = cluster.node(1);
    here.sql(SET_UP).await;
    let set = "select count(*) from synapsedb.policies() where policy like '%window_merge%'";
    cluster.all_show(set, &["1"]).await;
    only_here(here, WAIT).await;
    let hold = Hold { holder: here.session().await };
    a_place_is_taken(&cluster, &hold).await;
    a_place_is_taken_and_left(&cluster, &hold).await;
    a_place_is_taken_where_none_was_left(&cluster, &hold).await;
    a_row_is_on_its_way_when_its_delete_comes(&cluster, &hold).await;
    what_is_decoded_late_meets_what_all_have_seen(&cluster, &hold).await;
    tokio::time::sleep(Duration::from_millis(500)).await;
    cluster.assert_equal_rows().await;
    what_cannot_be_decided_is_set_aside(&cluster, &hold).await;
    cluster.assert_equal_rows().await;
    an_agent_is_killed_before(&cluster, &hold).await;
    cluster.assert_equal_rows().await;
    an_agent_is_killed_before_it_has_looked_at_a_delete(&cluster, &hold).await;
    cluster.assert_equal_rows().await;
    drop(hold);
    what_is_forgotten_goes_by_the_time(&cluster).await;
    cluster.assert_equal_rows().await;
}

/// A key that a known delete had freed is taken meanwhile.
async fn a_place_is_taken(cluster: &Cluster, hold: &Hold) {
    hold.on().await;
    concurrently(
        cluster,
        &[
            (2, "update windowed set v = 'b' where id = 1"),
            (1, "delete from windowed where id = 1"),
        ],
    )
    .await;
    waits(cluster.node(1)).await;
    cluster.node(1).sql("insert into windowed values (1, 'c')").await;
    hold.off().await;
    cluster.all_show("select v from windowed where id = 1", &["c"]).await;
}

async fn is_taken_and_left(cluster: &Cluster, hold: &Hold, id: u32) {
    let here = cluster.node(1);
    hold.on().await;
    cluster.node(2).sql(&format!("insert into windowed values ({id}, 'b')")).await;
    waits(here).await;
    here.sql(&format!("insert into windowed values ({id}, 'x')")).await;
    here.sql(&format!("delete from windowed where id = {id}")).await;
    hold.off().await;
}

/// A key that was never used is taken and freed again.
async fn a_place_is_taken_and_left(cluster: &Cluster, hold: &Hold) {
    is_taken_and_left(cluster, hold, 2).await;
    cluster.all_show("select count(*) from windowed where id = 2", &["0"]).await;
}

/// The resolution leaves no row under a key, and waits to be committed.
async fn none_was_left(cluster: &Cluster, hold: &Hold, id: u32) {
    let here = cluster.node(1);
    hold.on().await;
    let (update, next) = (format!("update windowed set v = 'b' where id = {id}"), id + 1);
    let update = format!("begin; {update}; insert into windowed values ({next}, 'd'); commit");
    let delete = format!("delete from windowed where id = {id}");
    concurrently(cluster, &[(2, &update), (1, &delete)]).await;
    waits(here).await;
}

/// The resolution leaves no row under a key, and a row appears there before the resolution is committed.
async fn is_taken_where_none_was_left(cluster: &Cluster, hold: &Hold, id: u32) {
    none_was_left(cluster, hold, id).await;
    cluster.node(1).sql(&format!("insert into windowed values ({id}, 'a')")).await;
}

async fn a_place_is_taken_where_none_was_left(cluster: &Cluster, hold: &Hold) {
    is_taken_where_none_was_left(cluster, hold, 3).await;
    hold.off().await;
    cluster.all_show("select v from windowed where id in (3, 4) order by id", &["b", "d"]).await;
}

/// A row of node 2 has been found free of conflicts and waits to be inserted, when a concurrent delete of node 3
/// arrives and wins.
async fn a_row_is_on_its_way_when_its_delete_comes(cluster: &Cluster, hold: &Hold) {
    let [here, second, third] = [1, 2, 3].map(|number| cluster.node(number));
    hold.on().await;
    third.pause_decoding().await;
    third.sql("delete from windowed where id = 31").await;
    third.sql("insert into windowed_seen default values").await;
    second.sql("delete from windowed where id = 31").await;
    second.sql("insert into windowed values (31, 'b')").await;
    waits(here).await;
    third.resume_decoding().await;
    let seen = "select count(*) from windowed_seen";
    eventually("it is decided upon", NOTICED, async || here.shows(seen, &["1"]).await).await;
    hold.off().await;
    cluster.all_show("select count(*) from windowed where id = 31", &["0"]).await;
    here.sql("delete from windowed_seen").await;
    cluster.all_show(seen, &["0"]).await;
}

/// All nodes have seen the remote write long before the concurrent local write is decoded.
async fn what_is_decoded_late_meets_what_all_have_seen(cluster: &Cluster, hold: &Hold) {
    let here = cluster.node(1);
    none_was_left(cluster, hold, 11).await;
    here.pause_decoding().await;
    here.sql("insert into windowed values (11, 'a')").await;
    hold.off().await;
    let rows = "select v from windowed where id in (11, 12) order by id";
    eventually("it is applied", NOTICED, async || here.shows(rows, &["a", "d"]).await).await;
    // Every other node reports that it has seen the write.
    for round in 1..=2 {
        for number in [2, 3] {
            cluster.node(number).sql("insert into windowed_seen default values").await;
        }
        let count = (2 * round).to_string();
        cluster.all_show("select count(*) from windowed_seen", &[&count]).await;
    }
    tokio::time::sleep(FORGETTING).await;
    here.resume_decoding().await;
    cluster.all_show(rows, &["b", "d"]).await;
    here.sql("delete from windowed_seen").await;
    cluster.all_show("select count(*) from windowed_seen", &["0"]).await;
}

/// The message of a node that prunes writes that still have to be resolved.
const FORGOTTEN: &str = "pruning the conflict history although";

/// A query for whether the merge function is the version that cannot resolve conflicts.
const IS_BROKEN: &str =
    "select count(*) from pg_proc where proname = 'window_merge' and prosrc like '%no merge%'";

/// A row of node 2 and a later delete of node 1 whose conflict no node can resolve.
async fn cannot_be_decided(cluster: &Cluster, hold: &Hold, id: u32) {
    let here = cluster.node(1);
    here.sql(BREAK).await;
    cluster.all_show(IS_BROKEN, &["1"]).await;
    is_taken_and_left(cluster, hold, id).await;
    let aside =
        "select origin, kind from synapsedb.quarantine where table_name = 'windowed' order by id";
    eventually("node 1 sets its own delete aside", NOTICED, async || {
        here.shows(aside, &["1|delete"]).await
    })
    .await;
    eventually("node 2 sets both aside", NOTICED, async || {
        cluster.node(2).shows(aside, &["1|insert", "1|delete"]).await
    })
    .await;
    eventually("node 3 sets some aside", NOTICED, async || {
        let set_aside = cluster.node(3).rows(aside).await;
        if set_aside.is_empty() { Err("none".to_owned()) } else { Ok(()) }
    })
    .await;
}

/// The function works again, and resolves the quarantined changes.
async fn is_mended(cluster: &Cluster) {
    cluster.node(1).sql(MEND).await;
    cluster.all_show(IS_BROKEN, &["0"]).await;
    for node in cluster.nodes() {
        retry_all(cluster, node).await;
    }
}

/// A change that cannot be resolved is quarantined on every node, including its origin.
async fn what_cannot_be_decided_is_set_aside(cluster: &Cluster, hold: &Hold) {
    cannot_be_decided(cluster, hold, 5).await;
    is_mended(cluster).await;
    cluster.all_show("select count(*) from windowed where id = 5", &["0"]).await;
}

/// A change that is quarantined on its own origin is pruned from the history there before it is retried.
async fn what_is_forgotten_goes_by_the_time(cluster: &Cluster) {
    let here = cluster.node(1);
    here.stop();
    here.configure("replication.quarantine_remembered_max", 0);
    here.start();
    cluster.wait_ready().await;
    let hold = Hold { holder: here.session().await };
    cannot_be_decided(cluster, &hold, 8).await;
    everything_was_seen(cluster, "windowed_seen").await;
    eventually("node 1 prunes its conflict history", NOTICED, async || {
        if here.log().contains(FORGOTTEN) { Ok(()) } else { Err(here.log_tail()) }
    })
    .await;
    is_mended(cluster).await;
    cluster.all_show("select count(*) from windowed where id = 8", &["0"]).await;

    // A lock cannot prevent a node from pruning indefinitely.
    here.sql("insert into windowed values (9, 'old')").await;
    cluster.all_show("select v from windowed where id = 9", &["old"]).await;
    is_taken_where_none_was_left(cluster, &hold, 9).await;
    let locker = here.session().await;
    locker.batch_execute("begin; select from windowed where id = 9 for update").await.unwrap();
    hold.off().await;
    cluster.all_show("select v from windowed where id = 10", &["d"]).await;
    eventually("it says that it forgets", NOTICED, async || {
        match here.log().matches(FORGOTTEN).count() {
            2 => Ok(()),
            times => Err(format!("it has said so {times} times")),
        }
    })
    .await;
    locker.batch_execute("commit").await.unwrap();
    here.sql("delete from windowed where id = 9").await;
    cluster.all_show("select count(*) from windowed where id = 9", &["0"]).await;
}

/// The agent is killed before it can recheck the row, which is locked.
async fn an_agent_is_killed_before(cluster: &Cluster, hold: &Hold) {
    let here = cluster.node(1);
    here.sql("insert into windowed values (6, 'old')").await;
    cluster.all_show("select v from windowed where id = 6", &["old"]).await;
    is_taken_where_none_was_left(cluster, hold, 6).await;
    let locker = here.session().await;
    locker.batch_execute("begin; select from windowed where id = 6 for update").await.unwrap();
    hold.off().await;
    cluster.all_show("select v from windowed where id = 7", &["d"]).await;
    here.sql("create table after_six (id int primary key)").await;
    cluster.all_show("select count(*) from after_six", &["0"]).await;
    here.kill_agent();
    here.start();
    cluster.wait_ready().await;
    here.shows("select v from windowed where id = 6", &["a"]).await.unwrap();
    locker.batch_execute("commit").await.unwrap();
    cluster.all_show("select v from windowed where id = 6", &["b"]).await;
}

/// Node 1 has deleted row `id`, which is not decoded yet. Node 3 has concurrently inserted the row, and node 2 has
/// deleted it and inserted another. Returns whether node 1 has applied all of this: a detailed check waits for the
/// decoding, which is paused.
async fn is_deleted_by_two(cluster: &Cluster, hold: &Hold, id: u32) -> bool {
    let (here, there) = (cluster.node(1), format!("select v from windowed where id = {id}"));
    hold.on().await;
    cluster.node(3).sql(&format!("insert into windowed values ({id}, 'b')")).await;
    waits(here).await;
    // All nodes know that the next write on the row of node 3 is later than this write.
    let next = id + 1;
    here.sql(&format!("insert into windowed values ({next}, 'd')")).await;
    let seen = format!("select v from windowed where id = {next}");
    eventually("it is told", NOTICED, async || cluster.node(2).shows(&seen, &["d"]).await).await;
    here.pause_decoding().await;
    here.sql(&format!("insert into windowed values ({id}, 'x')")).await;
    here.sql(&format!("delete from windowed where id = {id}")).await;
    hold.off().await;
    cluster.all_show(&there, &["b"]).await;
    cluster.node(2).sql(&format!("delete from windowed where id = {id}")).await;
    cluster.node(2).sql(&format!("insert into windowed values ({id}, 'z')")).await;
    let applied = async || here.shows(&there, &["z"]).await;
    try_eventually(Duration::from_secs(2), applied).await.is_ok()
}

/// Also kills the agent before the recheck, but with another node's later delete retained in addition to the local one.
async fn an_agent_is_killed_before_it_has_looked_at_a_delete(cluster: &Cluster, hold: &Hold) {
    let here = cluster.node(1);
    let mut id = 13;
    while !is_deleted_by_two(cluster, hold, id).await {
        here.resume_decoding().await;
        id += 2;
        assert!(id < 23, "node 1 looks closely each time");
    }
    let there = &format!("select v from windowed where id = {id}");
    let locker = here.session().await;
    let lock = format!("begin; select from windowed where id = {id} for update");
    locker.batch_execute(&lock).await.unwrap();
    here.resume_decoding().await;
    let gone = async || cluster.node(3).shows(there, &[]).await;
    eventually("the delete wins elsewhere", NOTICED, gone).await;
    here.kill_agent();
    here.start();
    cluster.wait_ready().await;
    here.shows(there, &["z"]).await.unwrap();
    locker.batch_execute("commit").await.unwrap();
    cluster.all_show(there, &[]).await;
}
