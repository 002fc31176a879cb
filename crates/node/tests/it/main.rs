//! The cluster tests: real agents, real PostgreSQL servers, three nodes; one module per component or guarantee.
//!
//! Tests that only write and read share one cluster; tests that break something have their own.
#![allow(clippy::unwrap_used)]

mod activity;
mod addresses;
mod admission;
mod attached;
mod audit;
mod backup;
mod bad_input;
mod causality;
mod certificates;
mod change_capture;
mod chaos;
mod cli;
mod cluster_config;
mod commit_scope;
mod concurrent_ddl;
mod configuration;
mod conflicts;
mod console;
mod containment;
mod convergence;
mod corruption;
mod databases;
mod ddl;
mod ddl_commit_order;
mod ddl_differences;
mod ddl_lock;
mod ddl_replay;
mod ddl_results;
mod ddl_values;
mod ddl_warnings;
mod deadlocks;
mod default_durability;
mod default_sessions;
mod degraded;
mod demo;
mod differential;
mod disk;
mod doors;
mod drift;
mod drivers;
mod dumps;
mod durability;
mod encodings;
mod endpoint_class;
mod expressions;
mod failover;
mod flow_control;
mod freezing;
mod globals;
mod gossip;
mod groups;
mod guide;
mod history;
mod http;
mod idle;
mod import;
mod incarnation;
mod incomplete;
mod installation;
mod isolation;
mod join;
mod key_types;
mod keyless;
mod lanes;
mod large;
mod large_objects;
mod large_values;
mod latency;
mod link;
mod listening;
mod lost_routers;
mod machines;
mod maintenance;
mod manual;
mod migrations;
mod mirror;
mod neighbors;
mod node_ids;
mod not_replicated;
mod operations;
mod orphans;
mod outages;
mod outcome;
mod parallel_apply;
mod policies;
mod polled_changes;
mod prefetch;
mod prepared_operations;
mod privileges;
mod provisioning;
mod raft;
mod released;
mod removal;
mod repl;
mod round_trips;
mod routed;
mod router;
mod router_transparency;
mod rows;
mod runs;
mod schedulers;
mod sequences;
mod service;
mod sharding;
mod slow_disks;
mod slow_work;
mod split;
mod stale_reads;
mod streaming;
mod switchover;
mod test_suites;
mod tls;
mod tls_required;
mod two_phase;
mod txn_commands;
mod undecodable;
mod uninstalling;
mod update;
mod upkeep;
mod values;
mod verify;
mod volume;
mod vote_shapes;
mod wraparound;
mod xa;
mod zones;

use std::io::Write as _;
use std::path::PathBuf;
use std::time::Duration;

use synapsedb_dev::client::Server;
use synapsedb_dev::machines::HostCluster;
use synapsedb_dev::shared::Borrowed;
use synapsedb_dev::{Binary, Cluster, Node, Shared};

/// How long a change may take to become visible: long enough not to depend on the machine's speed or load.
const NOTICED: Duration = Duration::from_secs(120);

/// Waits until a query returns exactly these rows.
async fn await_rows(server: &synapsedb_dev::client::Server, sql: &str, expected: &[&str]) {
    synapsedb_dev::eventually(sql, NOTICED, async || server.shows(sql, expected).await).await;
}

static CLUSTER: Shared = Shared::new();

/// The binary of this build.
fn binary() -> Binary {
    synapsedb_dev::binary(env!("CARGO_BIN_EXE_synapsedb"))
        .with_schema(|| synapsedb_ops::installed::SCHEMA.script())
}

/// The cluster that is shared by all tests that break nothing.
async fn shared() -> Borrowed {
    let configure = |cluster: &Cluster| {
        cluster.switch_split_on();
        // Some of its tests make the nodes differ on purpose.
        disable_verification(cluster);
        for node in cluster.nodes() {
            node.configure("router.write_wait_ms", 60_000);
            node.configure("router.read_wait_ms", 60_000);
            failover::tolerate_silence(node);
        }
    };
    CLUSTER.configured(binary(), configure).await
}

/// A dedicated cluster for one test.
async fn cluster(nodes: u16) -> Cluster {
    binary().cluster(nodes).await
}

/// Empty hosts with their own networks and disks. Without them, the test is reported as skipped.
fn hosts(count: u8) -> Option<HostCluster> {
    let hosts = HostCluster::new(&binary(), count).unwrap();
    if hosts.is_none() {
        skip_on_this_machine(HostCluster::REQUIREMENTS);
    }
    hosts
}

/// A cluster without background verification, for a test that counts reads or repairs rows itself.
async fn unverified_cluster(nodes: u16) -> Cluster {
    let cluster = binary().lay_out(nodes);
    disable_verification(&cluster);
    cluster.start().await;
    cluster
}

/// The binaries of PostgreSQL 18. Without them, the test is reported as skipped.
fn postgresql_18() -> Option<PathBuf> {
    let given = std::env::var_os("SYNAPSEDB_TEST_POSTGRES_18").map(PathBuf::from);
    let found = given.or_else(|| synapsedb_dev::postgres::programs(Some(18)).ok());
    if found.is_none() {
        skip("PostgreSQL 18 is not installed");
    }
    found
}

/// A cluster on [`postgresql_18`].
async fn cluster_on_18(nodes: u16, configure: impl Fn(&Node)) -> Option<Cluster> {
    let bin_dir = postgresql_18()?;
    let cluster = binary().lay_out(nodes);
    for node in cluster.nodes() {
        node.configure("postgres.bin_dir", bin_dir.to_str().unwrap());
        configure(node);
    }
    cluster.start().await;
    Some(cluster)
}

fn disable_verification(cluster: &Cluster) {
    for node in cluster.nodes() {
        node.configure("replication.verify.background_percent", 0);
    }
}

/// A node's server with the role of its agent.
fn agent(node: &Node) -> Server {
    let password = std::fs::read_to_string(node.folder().join("secrets/agent.password")).unwrap();
    let mut server = node.server().clone();
    server.user = "synapsedb_agent".to_owned();
    server.password = password.trim().to_owned();
    server
}

/// The message of a command that must fail.
fn failure(cluster: &Cluster, arguments: &[&str]) -> String {
    let arguments = [arguments, &["--data", cluster.data().to_str().unwrap()]].concat();
    let output = cluster.binary().run(&arguments);
    assert!(!output.status.success(), "{output:?}");
    String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
}

/// Reports that a test cannot run because a tool is missing. `./test.sh --require-tools` counts that as a failure.
fn skip(reason: &str) {
    // Only root can install packages, and use nftables and mounts.
    record_skip(if rustix::process::geteuid().is_root() { "tool" } else { "machine" }, reason);
}

/// Reports that a test cannot run on this machine, whatever is installed.
fn skip_on_this_machine(reason: &str) {
    record_skip("machine", reason);
}

fn record_skip(cause: &str, reason: &str) {
    eprintln!("skipped: {reason}");
    // The test runner counts the test as passed; `test.sh` corrects that from this file.
    if let Some(path) = std::env::var_os("SYNAPSEDB_TEST_SKIPS") {
        let (thread, reason) = (std::thread::current(), reason.replace('\n', " "));
        let line = format!("{} {cause} {reason}\n", thread.name().unwrap());
        let mut file = std::fs::File::options().create(true).append(true).open(path).unwrap();
        file.write_all(line.as_bytes()).unwrap();
    }
}
