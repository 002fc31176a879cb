//! Recovery from a copy of an encrypted store, and of a server with tablespaces.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use synapsedb_dev::postgres::{as_user, programs};
use synapsedb_dev::{Cluster, Node};

use super::archive::await_status;
use super::{cluster_id, done, names, refused, restore};
use crate::{cluster, skip};

fn output(command: &mut Command) -> Vec<u8> {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    output.stdout
}

fn give_to_server(node: &Node, dir: &Path) {
    let owner = node.pgdata().metadata().unwrap().uid();
    output(Command::new("chown").args(["-R", &owner.to_string()]).arg(dir));
}

/// Creates a tablespace and a table in it, both with this name. Returns the file of the table.
async fn create_tablespace(cluster: &Cluster, name: &str) -> PathBuf {
    let (node, location) = (cluster.node(1), cluster.data().join(format!("disk {name}=1")));
    fs::create_dir(&location).unwrap();
    give_to_server(node, &location);
    let admin = node.agent_server();
    admin
        .sql(&format!("create tablespace {name} owner synapsedb location '{}'", location.display()))
        .await;
    node.sql(&format!(
        "create table {name} (id int primary key) tablespace {name}; insert into {name} values (1)"
    ))
    .await;
    node.pgdata().join(node.value(&format!("select pg_relation_filepath('{name}')")).await)
}

#[tokio::test(flavor = "multi_thread")]
async fn copies_of_a_server_have_their_own_tablespaces() {
    let mut cluster = cluster(1).await;
    done(&cluster, &["backup", "now"], &[]);
    let file = create_tablespace(&cluster, "early").await;
    done(&cluster, &["backup", "point"], &["created"]);
    cluster.node(1).sql("insert into early values (2)").await;
    cluster.node(1).agent_server().sql("checkpoint").await;
    let live = fs::read(&file).unwrap();
    assert!(
        done(&cluster, &["backup", "dump"], &["created", "-t", "early"]).contains("stdin;\n1\n\\.")
    );
    assert!(
        fs::read(&file).unwrap() == live,
        "WAL replay modified the tablespace of the running server"
    );

    done(&cluster, &["backup", "now"], &[]);
    create_tablespace(&cluster, "late").await;
    cluster.join(Some(1));
    cluster.wait_ready().await;
    cluster.node(2).sql("insert into late values (2)").await;
    let rows = "select count(*) from early, late";
    cluster.all_show(rows, &["4"]).await;
    done(&cluster, &["backup", "point"], &["joined"]);
    cluster.join(Some(2));
    cluster.wait_ready().await;
    restore(&cluster, "joined").await;
    cluster.node(3).sql("insert into late values (3)").await;
    cluster.all_show(rows, &["6"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copied_store_is_checked_and_recovers_to_a_time_on_another_host() {
    let cluster = cluster(1).await;
    let node = cluster.node(1);
    let path = |name: &str| cluster.data().join(name).display().to_string();
    let (key, copy) = (path("backup.key"), path("copy"));
    done(&cluster, &["backup", "now"], &[]);
    let plain = names(&cluster).remove(0);
    cluster.stop();
    fs::write(&key, "ab".repeat(32)).unwrap();
    node.configure("backup.key_file", key.as_str());
    cluster.start().await;
    // Enabling encryption starts a new backup.
    await_status(node, |status| status["last"]["id"].as_str().is_some_and(|id| id != plain)).await;
    let backup = names(&cluster).remove(0);
    node.sql("create table kept as select generate_series(1, 5000) as id").await;
    node.agent_server().sql("select pg_switch_wal()").await;
    let time = node.value("select now()").await;
    node.sql("drop table kept").await;
    done(&cluster, &["backup", "point"], &["end"]);
    cluster.stop();
    output(Command::new("cp").args(["-r", &path("backups"), &copy]));

    let from = ["--from", &copy, "--key-file", &key];
    let error = refused(&cluster, &["backup", "verify", &plain], &from);
    assert!(error.contains("is not encrypted although a key is set"), "{error}");
    done(&cluster, &["backup", "verify", &plain, "--allow-unencrypted"], &from);
    let error = refused(&cluster, &["restore", "end", "--plan"], &from[..2]);
    assert!(error.contains("no key is set"), "{error}");
    done(&cluster, &["backup", "extract", &time, &path("standalone")], &from);
    assert_eq!(query_standalone(node, Path::new(&path("standalone"))), b"5001\n");

    let store = Path::new(&copy).join(cluster_id(&cluster));
    let last =
        store.join("wal/1-1").read_dir().unwrap().map(|entry| entry.unwrap().path()).max().unwrap();
    let mut bytes = fs::read(&last).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    fs::write(&last, bytes).unwrap();
    for command in [&["backup", "verify"][..], &["restore", "latest", "--plan"]] {
        let error = refused(&cluster, command, &from);
        assert!(error.contains(last.file_name().unwrap().to_str().unwrap()), "{error}");
    }

    if Command::new("age").arg("--version").output().is_err() {
        return skip("the age tool is not installed");
    }
    fs::write(path("identity"), crate::binary().run(&["backup", "age-identity", &key]).stdout)
        .unwrap();
    let part = store.join(format!("base/{backup}/part-00001.tar.zst"));
    let decrypted = output(Command::new("age").args(["-d", "-i", &path("identity")]).arg(part));
    assert!(decrypted.starts_with(&[0x28, 0xb5, 0x2f, 0xfd]), "not a zstd frame");
}

/// Starts an extracted server while the directory of its stopped source node is absent, and writes to it.
pub(super) fn query_standalone(source: &Node, dir: &Path) -> Vec<u8> {
    give_to_server(source, dir);
    let away = source.folder().with_extension("away");
    fs::rename(source.folder(), &away).unwrap();
    let pg_ctl = |arguments: &[&str]| {
        let mut command = as_user(&programs(None).unwrap().join("pg_ctl"));
        command.arg("-D").arg(dir).arg("-l").arg(dir.join("log")).args(arguments).output().unwrap()
    };
    let options = format!("-c listen_addresses= -k {}", dir.display());
    let started = pg_ctl(&["start", "-o", &options]).status.success();
    let mut psql = Command::new(programs(None).unwrap().join("psql"));
    psql.env("PGPASSWORD", "synapsedb").args(["-XqAt", "-U", "synapsedb", "-h"]).arg(dir);
    psql.args(["-c", "insert into kept values (0); select count(*) from kept"]);
    let deadline = std::time::Instant::now() + crate::NOTICED;
    // Without hot standby, pg_ctl returns before recovery has ended.
    let result = loop {
        let result = psql.output().unwrap();
        if !started || result.status.code() != Some(2) || std::time::Instant::now() > deadline {
            break result;
        }
        std::thread::sleep(std::time::Duration::from_millis(200));
    };
    pg_ctl(&["stop", "-m", "immediate"]);
    fs::rename(&away, source.folder()).unwrap();
    assert!(result.status.success(), "{}", fs::read_to_string(dir.join("log")).unwrap());
    result.stdout
}
