//! Data of earlier releases opens with its rows, and the cluster continues to work.
//!
//! The data is not part of the repository. `SYNAPSEDB_RELEASED` names its directory; the default is `shared/released`
//! next to the source tree. An archive, which may be in a subdirectory, is named `COMMIT-pgMAJOR.tar.zst` and contains
//! the directory [`DATA`].

use std::path::{Path, PathBuf};
use std::process::Command;

use synapsedb_dev::binary::root;
use synapsedb_dev::client::{Server, words};
use synapsedb_dev::eventually;
use synapsedb_dev::reaper::Reaper;

use crate::{NOTICED, binary, skip};

/// The required location of the data, which its files refer to.
const DATA: &str = "/var/lib/synapsedb-released";
/// The ports of its PostgreSQL servers.
const SERVERS: [u16; 3] = [25032, 25033, 25034];
/// The ports of its read and write endpoints.
const ENDPOINTS: [u16; 2] = [25001, 25002];
const SUFFIX: &str = ".tar.zst";
const NOTES: &str = "select count(*), md5(string_agg(body, ',' order by id)) from notes";

#[tokio::test(flavor = "multi_thread")]
async fn data_of_earlier_releases_opens_intact() {
    let folder = std::env::var_os("SYNAPSEDB_RELEASED")
        .map_or_else(|| root().join("../shared/released"), PathBuf::from);
    let archives = archives(&folder);
    if archives.is_empty() {
        let reason = format!("{} has no data of earlier releases", folder.display());
        return crate::skip_on_this_machine(&reason);
    }
    if !rustix::process::geteuid().is_root() {
        return skip("data of earlier releases has its place where only root may write");
    }
    for archive in archives {
        let name = archive.file_name().unwrap().to_string_lossy().into_owned();
        let (commit, major) = name.trim_end_matches(SUFFIX).rsplit_once("-pg").unwrap();
        if !Path::new("/usr/lib/postgresql").join(major).exists() {
            skip(&format!("{name} needs PostgreSQL {major}"));
            continue;
        }
        let released = Released::unpack(&archive);
        released.run(&["up", "--detach"]);
        let nodes = SERVERS.map(|port| Server::new(format!("the server at {port}"), port));
        match commit {
            "111f9a1" => data_of_111f9a1(&nodes).await,
            "83bfbad" => data_of_83bfbad(&released, &nodes).await,
            "a509d863" | "6b8794d3" => sharded_data(commit, &released, &nodes).await,
            _ => {
                crate::skip_on_this_machine(&format!("{name} opens, but its contents are unknown"))
            }
        }
    }
}

/// The archives in a directory and its subdirectories, sorted by path.
fn archives(directory: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(directory).into_iter().flatten() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(archives(&path));
        } else if path.to_string_lossy().ends_with(SUFFIX) {
            found.push(path);
        }
    }
    found.sort();
    found
}

async fn sharded_data(commit: &str, released: &Released, nodes: &[Server]) {
    let notes = "53|7f85620e387c95561f9e7536af1028f4";
    let (purchases, tree) = ("select count(*), sum(amount) from purchase", "select n from tree");
    let endpoints = ENDPOINTS.map(|port| Server::new(format!("the endpoint at {port}"), port));
    let shops =
        endpoints.clone().map(|it| Server { user: "shop".into(), password: "shop".into(), ..it });
    let stores = endpoints.clone().map(|it| Server { database: "store".into(), ..it });
    for servers in [nodes, &endpoints, &shops] {
        all_show(servers, NOTES, notes).await;
    }
    all_show(&endpoints, "select encode(lo_get(424242), 'escape')", "a large object").await;
    all_show(&endpoints, "show work_mem", "5MB").await;
    assert!(released.run(&["schema", "ls"]).contains("001_notes.sql"));
    all_show(&stores, purchases, "500|125750").await;
    let distributed = "select string_agg(relation::text, ' ' order by relation::text),
        (select string_agg(distinct relation::text, ' ') from synapsedb.shard_replicas)
        from synapsedb.distributed_tables";
    all_show(&stores, distributed, "customer purchase|purchase").await;
    if commit == "a509d863" {
        // That release could not apply node 3's update by a key of type ltree.
        assert_eq!(nodes[2].value(tree).await, "70");
        released.run(&["repl", "retry", "--all"]);
    }
    all_show(nodes, tree, "70").await;
    all_show(nodes, "select count(*) from synapsedb.quarantine", "0").await;
    new_rows_replicate(nodes).await;
    released.run(&["restore", "kept", "--yes"]);
    all_show(nodes, "select count(*) from notes", "43").await;
    all_show(&stores, purchases, "600|180900").await;
}

async fn all_show(servers: &[Server], sql: &str, expected: &str) {
    for server in servers {
        eventually(sql, NOTICED, async || server.shows(sql, &[expected]).await).await;
    }
}

async fn data_of_83bfbad(released: &Released, nodes: &[Server]) {
    for node in nodes {
        assert_eq!(node.value(NOTES).await, "53|593638b6d16dae99270b69f6c5129e31");
        assert_eq!(node.value("select balance from accounts").await, "7");
    }
    for port in ENDPOINTS {
        let endpoint = Server::new(format!("the endpoint at {port}"), port);
        let shop = Server { user: "shop".into(), password: "shop".into(), ..endpoint };
        eventually("the role shop reads the notes", NOTICED, async || {
            shop.shows("select count(*) from notes", &["53"]).await
        })
        .await;
    }
    new_rows_replicate(nodes).await;
    global_commits_work(nodes).await;
    released.run(&["restore", "kept", "--yes"]);
    for node in nodes {
        assert_eq!(node.value("select count(*) from notes").await, "43");
    }
}

async fn data_of_111f9a1(nodes: &[Server]) {
    for node in nodes {
        assert_eq!(node.value(NOTES).await, "53|a2e8e6ecc84a957a01671fa6b641a43a");
        assert_eq!(node.value("select balance from accounts where id = 1").await, "7");
        assert_eq!(node.value("select count(*) from synapsedb.conflict").await, "2");
        // In that release, the sequences had an increment of 16.
        let steps = "select distinct increment from information_schema.sequences where sequence_schema = 'public'";
        assert_eq!(node.rows(steps).await, ["1"]);
    }
    // One row could not be applied on nodes 2 and 3, and waits there, unless this release can apply it.
    for node in &nodes[1..] {
        let waits = node.value("select count(*) from synapsedb.quarantine").await;
        let applied = node.value("select count(*) from bad").await;
        assert!(waits == "1" || applied == nodes[0].value("select count(*) from bad").await);
    }
    new_rows_replicate(nodes).await;
}

async fn global_commits_work(nodes: &[Server]) {
    let session = Server::new("the write endpoint", ENDPOINTS[1]).session().await;
    session.rows("set synapsedb.commit_scope = 'all'").await.unwrap();
    eventually(
        "the cluster has reached the protocol level of two-phase commit",
        NOTICED,
        async || {
            let updated = session.rows("update accounts set balance = 8").await;
            updated.map(drop).map_err(|error| words(&error))
        },
    )
    .await;
    let state =
        "select balance, current_setting('max_prepared_transactions')::int > 64 from accounts";
    for node in nodes {
        eventually("the node has committed", NOTICED, async || node.shows(state, &["8|t"]).await)
            .await;
    }
}

async fn new_rows_replicate(nodes: &[Server]) {
    for (number, writer) in nodes.iter().enumerate() {
        writer.sql(&format!("insert into notes (body) values ('written on {number} later')")).await;
    }
    for node in nodes {
        let later = "select count(*) from notes where body like 'written on % later'";
        eventually("all nodes have the new rows", NOTICED, async || {
            node.shows(later, &["3"]).await
        })
        .await;
    }
}

/// The unpacked data; its cluster is ended and removed with it.
struct Released(Reaper);

impl Released {
    fn unpack(archive: &Path) -> Self {
        assert!(
            !Path::new(DATA).exists(),
            "{DATA} is there already: stop what runs there, remove it"
        );
        let released = Self(Reaper::start(Path::new(DATA)).unwrap());
        let mut unpack = Command::new("tar");
        unpack.args(["--zstd", "-xpf"]).arg(archive).args(["-C", "/var/lib"]);
        assert!(unpack.status().unwrap().success(), "{} cannot be unpacked", archive.display());
        released
    }

    fn run(&self, arguments: &[&str]) -> String {
        let output = binary().run(&[arguments, &["--data", DATA]].concat());
        let text = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{arguments:?}: {text}");
        let supervisor = std::fs::read_to_string(Path::new(DATA).join("supervisor.pid")).unwrap();
        self.0.started(supervisor.trim().parse().unwrap());
        String::from_utf8_lossy(&output.stdout).into_owned()
    }
}

impl Drop for Released {
    fn drop(&mut self) {
        let output = binary().run(&["down", "--destroy", "--yes", "--data", DATA]);
        if output.status.success() {
            self.0.finish();
            // `down --destroy` keeps the backups, and the next run requires that the directory does not exist.
            let _ = std::fs::remove_dir_all(DATA);
        } else {
            eprintln!("{DATA} is left: {}", String::from_utf8_lossy(&output.stderr));
        }
    }
}
