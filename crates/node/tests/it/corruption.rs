//! A flipped bit or a missing file in the agent's stored data is detected by its checksum and refused, never served.

use std::fs;
use std::path::{Path, PathBuf};

use synapsedb_dev::{HttpPort, Node, eventually};

use crate::{NOTICED, agent, cluster};

/// All files below a directory that end in `ending`.
fn files(folder: &Path, ending: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(files(&path, ending));
        } else if path.to_string_lossy().ends_with(ending) {
            found.push(path);
        }
    }
    found
}

/// Flips one bit in every occurrence of `text` in the file, and returns the number of occurrences.
fn flip(path: &Path, text: &[u8]) -> usize {
    let mut bytes = fs::read(path).unwrap();
    let places: Vec<_> = (0..bytes.len().saturating_sub(text.len()))
        .filter(|at| bytes[*at..].starts_with(text))
        .collect();
    for at in &places {
        bytes[at + text.len() / 2] ^= 1;
    }
    fs::write(path, bytes).unwrap();
    places.len()
}

fn complains(log: &str) {
    let words = ["checksum", "corrupt", "damaged"];
    let log = log.to_lowercase();
    assert!(words.iter().any(|word| log.contains(word)), "no word of {words:?} in:\n{log}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_flipped_bit_in_the_spool_is_detected() {
    let cluster = cluster(3).await;
    // Node 3 is down, so that the spool of node 1 has to keep the rows for it.
    cluster.node(1).sql("create table spooled (id int primary key, v text)").await;
    cluster.all_show("select count(*) from spooled", &["0"]).await;
    cluster.node(3).stop();
    for id in 1..=50 {
        cluster
            .node(1)
            .sql(&format!("insert into spooled values ({id}, 'a value to be found {id}')"))
            .await;
    }
    synapsedb_dev::eventually("node 2 has the rows", NOTICED, async || {
        cluster.node(2).shows("select count(*) from spooled", &["50"]).await
    })
    .await;
    cluster.node(1).stop();
    let places: usize = files(&cluster.node(1).folder().join("spool"), ".seg")
        .iter()
        .map(|file| flip(file, b"a value to be found 17"))
        .sum();
    assert!(places > 0, "the row is not in the spool");
    cluster.node(3).start();
    let log = cluster.node(1).refuses_to_start(NOTICED);
    complains(&log);
    assert!(log.contains(".seg"), "the file is not named:\n{log}");
    let wrong = "select count(*) from spooled where v not like 'a value to be found %'";
    synapsedb_dev::eventually("node 3 shows no wrong row", NOTICED, async || {
        cluster.node(3).shows(wrong, &["0"]).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_flipped_bit_in_the_raft_file_is_detected() {
    let cluster = cluster(3).await;
    cluster.node(2).stop();
    let address = format!("127.0.0.1:{}", cluster.node(1).peers_port());
    let found = files(&cluster.node(2).folder().join("raft"), ".redb");
    let places: usize = found.iter().map(|file| flip(file, address.as_bytes())).sum();
    assert!(places > 0, "the address of node 1 is not in {found:?}");
    complains(&cluster.node(2).refuses_to_start(NOTICED));
    cluster.node(1).sql("create table goes_on (id int primary key)").await;
    synapsedb_dev::eventually("node 3 goes on", NOTICED, async || {
        cluster.node(3).shows("select count(*) from goes_on", &["0"]).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_truncated_or_missing_raft_file_prevents_startup() {
    let cluster = cluster(3).await;
    cluster.node(2).stop();
    let file = files(&cluster.node(2).folder().join("raft"), ".redb").remove(0);
    let bytes = fs::read(&file).unwrap();
    fs::write(&file, &bytes[..bytes.len() / 2]).unwrap();
    let log = cluster.node(2).refuses_to_start(NOTICED);
    assert!(log.contains("redb"), "the file is not named:\n{log}");
    fs::remove_file(&file).unwrap();
    let log = cluster.node(2).refuses_to_start(NOTICED);
    assert!(log.contains("raft"), "the file is not named:\n{log}");
    fs::write(&file, &bytes).unwrap();
    cluster.start().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_missing_or_invalid_identity_file_prevents_startup() {
    let cluster = cluster(1).await;
    cluster.node(1).stop();
    let file = cluster.node(1).folder().join("identity.json");
    let text = fs::read_to_string(&file).unwrap();
    for broken in ["", "{", "{}"] {
        fs::write(&file, broken).unwrap();
        assert!(cluster.node(1).refuses_to_start(NOTICED).contains("identity.json"));
    }
    fs::remove_file(&file).unwrap();
    assert!(cluster.node(1).refuses_to_start(NOTICED).contains("identity.json"));
    fs::write(&file, text).unwrap();
    cluster.start().await;
}

/// From PostgreSQL 16 on, an apply worker that is terminated between the last statement of a transaction and its commit
/// leaves the transaction recorded as applied, although it was aborted.
#[tokio::test(flavor = "multi_thread")]
async fn progress_of_an_aborted_transaction_is_rewound() {
    aborted_progress_is_rewound(&cluster(3).await, "select", async |node| node.start()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn aborted_progress_is_rewound_although_its_record_is_frozen() {
    let Some(cluster) = crate::cluster_on_18(3, |_| {}).await else { return };
    let age = "set synchronous_commit = local; update synapsedb.verified_progress set horizon = 3";
    aborted_progress_is_rewound(&cluster, age, async |node| node.start()).await;
}

/// Only a temporary slot can show which of the tied transactions have committed.
#[tokio::test(flavor = "multi_thread")]
async fn apply_waits_while_tied_progress_cannot_be_verified() {
    let Some(cluster) = crate::cluster_on_18(3, |_| {}).await else { return };
    let take_slots = "select count(pg_create_physical_replication_slot('taken_' || n, false, true))
        from generate_series((select count(*) from pg_replication_slots) + 1,
            current_setting('max_replication_slots')::bigint) n";
    let start_without_slots = async |node: &Node| {
        let holder = agent(node).session().await;
        holder.rows(take_slots).await.unwrap();
        node.start();
        eventually("the status reports the tie", NOTICED, async || {
            let response = node.try_http(HttpPort::Raft, "/replication/status").await;
            let (_, status) = response.map_err(|error| error.to_string())?;
            if status.contains("commit time is not unique") { Ok(()) } else { Err(node.log_tail()) }
        })
        .await;
        assert_eq!(node.value("select count(*) from told").await, "2");
    };
    aborted_progress_is_rewound(&cluster, "select", start_without_slots).await;
}

/// All rows have the same commit time. The table has no key, so a repeated transaction would add a row.
async fn aborted_progress_is_rewound(
    cluster: &synapsedb_dev::Cluster,
    while_stopped: &str,
    restart: impl AsyncFnOnce(&Node),
) {
    let (one, two) = (cluster.node(1), cluster.node(2));
    one.sql("create table told (id int)").await;
    let (writer, time) = (agent(one).session().await, one.value("select now()").await);
    let external = "select pg_replication_origin_create('tied');
        select pg_replication_origin_session_setup('tied')";
    writer.rows(external).await.unwrap();
    let insert = |id: u32, lsn: &str| {
        format!(
            "insert into public.told values ({id}); select pg_replication_origin_xact_setup('{lsn}', '{time}')"
        )
    };
    writer.rows(&insert(1, "0/1")).await.unwrap();
    cluster.all_show("select count(*) from told", &["1"]).await;
    // Node 2 gets rows and cannot apply them.
    let lock = agent(two).session().await;
    lock.rows("begin; lock table told in exclusive mode").await.unwrap();
    let mut starts = Vec::new();
    for id in 2..=4 {
        starts.push(one.value("select pg_current_wal_insert_lsn()::text").await);
        writer.rows(&insert(id, "0/1")).await.unwrap();
    }
    let mut received = String::new();
    eventually("node 2 has received the rows", NOTICED, async || {
        let status = two.http(HttpPort::Raft, "/replication/status").await;
        let lanes = status["lanes"].as_array().unwrap();
        let lane = lanes.iter().find(|lane| lane["origin"] == 1).unwrap();
        received = lane["received_lsn"].as_str().unwrap().to_owned();
        let behind = format!("select '{received}'::pg_lsn > '{}'::pg_lsn", starts[2]);
        match one.value(&behind).await.as_str() {
            "t" if lane["applied_lsn"] != lane["received_lsn"] => Ok(()),
            _ => Err(lane.to_string()),
        }
    })
    .await;
    two.kill_agent();
    let liar = agent(two).session().await;
    let end = "select pg_terminate_backend(pid) from pg_stat_activity where application_name like 'synapsedb apply%'";
    liar.rows(end).await.unwrap();
    liar.rows(while_stopped).await.unwrap();
    eventually("the origin is free", NOTICED, async || {
        let take = "select pg_replication_origin_session_setup(roname) from pg_replication_origin
                    where roname ~ '^synapsedb_1_'";
        let taken = liar.rows(take).await;
        taken.map(|_| ()).map_err(|error| synapsedb_dev::client::words(&error))
    })
    .await;
    // Row 2 commits without the agent's knowledge, and the later rows abort.
    drop(lock);
    liar.rows("set synchronous_commit = local").await.unwrap();
    liar.rows(&insert(2, &starts[1])).await.unwrap();
    let lie = format!(
        "begin; select pg_current_xact_id();
         select pg_replication_origin_xact_setup('{received}', now()); rollback"
    );
    liar.rows(&lie).await.unwrap();
    let told = "select pg_replication_origin_session_progress(false)::text";
    let lied = liar.rows(told).await.unwrap() == [received];
    let version = "select current_setting('server_version_num')::int >= 160000";
    assert_eq!(lied, liar.rows(version).await.unwrap() == ["t"]);
    drop(liar);
    restart(two).await;
    cluster.all_show("select count(*) from told", &["4"]).await;
    cluster.assert_equal_rows().await;
    assert_eq!(two.log().contains("was never committed"), lied, "{}", two.log_tail());
}
