//! A node as a service: the start script, log rotation, and the OOM score of the backends.

use std::fs::{self, File};
use std::io::Write as _;
use std::process::Command;

use synapsedb_dev::{Cluster, eventually};

use crate::{NOTICED, binary};

const LOG_BYTES: usize = 65_536;

/// Stops the supervisor even if the test fails.
struct Running(Cluster);

impl Drop for Running {
    fn drop(&mut self) {
        binary().run(&["down", "--data", &self.0.data().to_string_lossy()]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn logs_rotate_and_backends_get_their_own_oom_score() {
    let Running(cluster) = &Running(binary().lay_out(1));
    let node = cluster.node(1);
    node.configure("node.log_bytes_max", LOG_BYTES as i64);
    node.configure("node.log_files_kept", 2);
    let unit = include_str!("../../../../packaging/synapsedb.service");
    let mut up = Command::new(binary().path());
    up.envs(unit.lines().filter_map(|line| line.strip_prefix("Environment=")?.split_once('=')));
    // Lowering the score, as the unit does, needs a privilege; the backends raise theirs in either case.
    up.env("PG_OOM_ADJUST_VALUE", "1000").args(["up", "--detach", "--no-sample", "--data"]);
    assert!(up.arg(cluster.data()).output().unwrap().status.success());
    let score = node.agent_server().value("select pg_read_file('/proc/self/oom_score_adj')").await;
    assert_eq!(score.trim(), "1000");

    let followed = cluster.data().join("followed");
    let mut follow = tokio::process::Command::new(binary().path());
    follow.args(["logs", "--postgres", "--follow", "--data"]).arg(cluster.data());
    let _follower =
        follow.stdout(File::create(&followed).unwrap()).kill_on_drop(true).spawn().unwrap();
    let logs = ["node-1/postgres.log", "node-1/agent.log", "supervisor.log"]
        .map(|name| cluster.data().join(name));
    for round in 0..4 {
        node.sql(&format!(
            "do $$ begin raise log '% round %', repeat('x', {LOG_BYTES}), {round}; end $$"
        ))
        .await;
        for log in &logs[1..] {
            File::options().append(true).open(log).unwrap().write_all(&[b'\n'; LOG_BYTES]).unwrap();
        }
        eventually("the logs are rotated and followed", NOTICED, async || {
            let sizes = logs.each_ref().map(|log| fs::read(log).unwrap().len());
            let printed =
                fs::read_to_string(&followed).unwrap().contains(&format!("x round {round}"));
            let is_done = printed && sizes.iter().all(|size| *size < LOG_BYTES);
            is_done.then_some(()).ok_or(format!("sizes {sizes:?}, printed: {printed}"))
        })
        .await;
    }
    for log in &logs {
        assert!(log.with_extension("log.2").exists() && !log.with_extension("log.3").exists());
    }
    assert!(cluster.command(&["logs", "--postgres"]).contains("x round 3"));
}

#[test]
fn without_rust_the_start_script_starts_the_containers() {
    let dir = tempfile::tempdir().unwrap();
    // Only these programs are on the path. Shell functions replace Docker and the memory check.
    for program in ["dirname", "readlink", "sed", "head", "sort"] {
        std::os::unix::fs::symlink(format!("/usr/bin/{program}"), dir.path().join(program))
            .unwrap();
    }
    let start = |arguments: &[&str]| {
        let mut bash = Command::new("/bin/bash");
        bash.env_clear().envs(["PATH", "HOME", "CARGO_TARGET_DIR"].map(|name| (name, dir.path())));
        bash.env(
            "BASH_FUNC_docker%%",
            "() { case $1 in version) echo 27.0;; wait) echo 0;; *) echo docker $*;; esac; }",
        );
        bash.env("BASH_FUNC_awk%%", "() { echo 8000; }");
        bash.arg(synapsedb_dev::binary::root().join("start.sh")).args(arguments).output().unwrap()
    };
    let started = start(&["--yes"]);
    assert!(
        started.status.success() && started.stdout.starts_with(b"docker compose up -d"),
        "{started:?}"
    );
    let refused = start(&["--nodes", "5"]);
    assert!(!refused.status.success() && refused.stdout.is_empty(), "{refused:?}");
}
