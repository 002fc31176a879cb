//! Nodes under a supervisor get new binaries while the cluster stays available.

use std::io::Write as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use rustix::process::Signal;
use synapsedb_cluster::os::pid_file::holder;
use synapsedb_dev::{Cluster, HttpPort, Node, eventually};
use tokio_postgres::NoTls;

use crate::failover::says;
use crate::{NOTICED, binary, skip};

/// Names the binaries of two major versions of PostgreSQL: `OLDER:NEWER`.
pub(crate) const UPGRADE: &str = "SYNAPSEDB_TEST_UPGRADE";

/// A cluster that `synapsedb up` runs, from a file that can be replaced.
pub(crate) struct Supervised {
    pub(crate) cluster: Cluster,
    installed: tempfile::TempDir,
}

impl Supervised {
    pub(crate) async fn start(configure: impl Fn(&Node)) -> Self {
        let installed = tempfile::tempdir_in(binary().path().parent().unwrap()).unwrap();
        let this = Self { cluster: binary().lay_out(3), installed };
        this.cluster.nodes().iter().for_each(configure);
        std::fs::hard_link(binary().path(), this.program()).unwrap();
        let mut up = Command::new(this.program());
        let up = up
            .args(["up", "--detach", "--timeout", "300", "--data"])
            .arg(this.cluster.data())
            .output()
            .unwrap();
        assert!(up.status.success(), "{up:?}");
        this.cluster
            .node(1)
            .sql("create table kept (id serial primary key, v int not null default 0)")
            .await;
        this.cluster.all_show("select count(*) from kept", &["0"]).await;
        for node in this.cluster.nodes() {
            node.sql("insert into kept default values").await;
        }
        this.cluster.all_show("select count(*) from kept", &["3"]).await;
        this
    }

    fn program(&self) -> PathBuf {
        self.installed.path().join("synapsedb")
    }

    /// Runs a command while a client repeats an action, and returns the number of repetitions.
    async fn beside(&self, arguments: &[&str], client: impl AsyncFn()) -> u32 {
        let mut command = Command::new(binary().path());
        command.args(arguments).arg("--data").arg(self.cluster.data());
        let (running, mut count) =
            (tokio::task::spawn_blocking(move || command.output().unwrap()), 0);
        while !running.is_finished() {
            client().await;
            count += 1;
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        let output = running.await.unwrap();
        assert!(output.status.success(), "{output:?}");
        count
    }
}

impl Drop for Supervised {
    fn drop(&mut self) {
        binary().run(&["down", "--data", self.cluster.data().to_str().unwrap()]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn servers_restart_transparently_a_bad_agent_is_rolled_back_and_a_frozen_agent_is_killed() {
    let supervised = Supervised::start(|_| {}).await;
    let cluster = &supervised.cluster;
    let before = cluster.node(1).value("select now()").await;
    let (writer, reader) =
        (cluster.write_endpoint().session().await, cluster.read_endpoint().session().await);
    let client = async || {
        writer.rows("update kept set v = v + 1").await.unwrap();
        reader.rows("table kept").await.unwrap();
        cluster.write_endpoint().session().await;
    };
    let written = supervised.beside(&["update", "run", "--only-postgres"], client).await;
    cluster.all_show("select distinct v from kept", &[&written.to_string()]).await;
    cluster.all_show(&format!("select pg_postmaster_start_time() > '{before}'"), &["t"]).await;

    let agent = |node| holder(&cluster.node(node).folder().join("agent.pid"));
    let frozen = agent(2).unwrap();
    frozen.signal(Signal::STOP);
    eventually("another agent runs", NOTICED, async || {
        agent(2)
            .filter(|now| *now != frozen)
            .map(drop)
            .ok_or_else(|| "the frozen one is there".to_owned())
    })
    .await;

    let untouched = (agent(1), agent(2));
    std::fs::remove_file(supervised.program()).unwrap();
    std::os::unix::fs::symlink("/bin/false", supervised.program()).unwrap();
    says(
        cluster,
        &["update", "run", "--node", "3", "--timeout", "1"],
        "runs its previous agent again",
    )
    .await;
    says(cluster, &["status"], "HEALTHY").await;
    assert_eq!((agent(1), agent(2)), untouched);
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_keep_their_sessions_while_all_agents_are_replaced() {
    check_sessions_during_updates("transaction").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_with_their_own_backends_keep_their_sessions_too() {
    check_sessions_during_updates("auto").await;
}

async fn check_sessions_during_updates(pool_mode: &str) {
    let supervised = Supervised::start(|node| node.configure("router.pool_mode", pool_mode)).await;
    let cluster = &supervised.cluster;
    let agents =
        || cluster.nodes().iter().map(|node| holder(&node.folder().join("agent.pid")).unwrap());
    let former: Vec<_> = agents().collect();
    let url = cluster.write_endpoint().url();
    let (plain, connection) = tokio_postgres::connect(&url, NoTls).await.unwrap();
    tokio::spawn(connection);
    plain.batch_execute("set app.step = 1").await.unwrap();
    plain.batch_execute("set synapsedb.consistency = eventual").await.unwrap();
    let count =
        plain.prepare("update kept set v = v + current_setting('app.step')::int").await.unwrap();
    let mut psql = Command::new(
        synapsedb_cluster::postgres::Binaries::find(None, None).unwrap().program("psql"),
    );
    psql.args(["-XAtq", "-v", "ON_ERROR_STOP=1", &url]).env("PGSSLMODE", "require");
    let encrypted = psql.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let say = |sql: &str| writeln!(encrypted.stdin.as_ref().unwrap(), "{sql};").unwrap();
    say("set app.name = 'kept'; update kept set v = 1");
    cluster.all_show("select distinct v from kept", &["1"]).await;
    let client = async || {
        assert_eq!(plain.execute(&count, &[]).await.unwrap(), 3);
        // The lock keeps the two clients from updating the rows in opposite orders.
        say("begin; lock table kept; update kept set v = v + 1; commit");
    };
    // During the second update, the encrypted connection is served through a relay.
    let mut written = 1;
    for _ in 0..2 {
        written += 2 * supervised.beside(&["update", "run"], &client).await;
    }
    assert!(agents().all(|agent| !former.contains(&agent)));
    let shown = plain.query_one("show synapsedb.consistency", &[]).await.unwrap();
    assert_eq!(shown.get::<_, &str>(0), "eventual");
    let cancel = async {
        loop {
            plain.cancel_token().cancel_query(NoTls).await.unwrap();
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::select! {
        slept = plain.batch_execute("select pg_sleep(60)") => {
            assert_eq!(slept.unwrap_err().code().unwrap().code(), "57014");
        }
        () = cancel => {}
    }
    say("show app.name");
    assert_eq!(encrypted.wait_with_output().unwrap().stdout, b"kept\n");
    cluster.all_show("select distinct v from kept", &[&written.to_string()]).await;
    assert!(former.iter().all(|agent| agent.wait_gone(NOTICED)), "a relay stays without a client");
}

#[tokio::test(flavor = "multi_thread")]
async fn statements_and_initial_settings_survive_the_replacement_of_the_agents() {
    let supervised = Supervised::start(|_| {}).await;
    let endpoint = supervised.cluster.write_endpoint();
    let (client, connection) = tokio_postgres::connect(&endpoint.url(), NoTls).await.unwrap();
    tokio::spawn(connection);
    client.batch_execute("set timezone = 'Asia/Tokyo'").await.unwrap();
    let epoch = "select extract(epoch from timestamptz '1970-01-02')::int";
    let epoch = client.prepare(epoch).await.unwrap();
    let values = client.prepare("select v from kept").await.unwrap();
    client.batch_execute("set timezone = 'UTC'").await.unwrap();
    supervised.beside(&["update", "run"], async || {}).await;
    endpoint.sql("alter table kept alter v type real").await;
    endpoint.sql("alter role synapsedb set lock_timeout = '7min'").await;
    let error = client.query(&values, &[]).await.unwrap_err();
    assert_eq!(error.code().map(|code| code.code()), Some("0A000"), "{error:?}");
    assert_eq!(client.query_one(&epoch, &[]).await.unwrap().get::<_, i32>(0), 54000);
    // A login makes every router replace its connections.
    for _ in 0..20 {
        endpoint.session().await;
    }
    assert_eq!(client.query_one("show lock_timeout", &[]).await.unwrap().get::<_, &str>(0), "0");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_primary_that_lags_is_drained_before_its_restart() {
    let supervised = Supervised::start(|_| {}).await;
    let cluster = &supervised.cluster;
    let writer = cluster.write_endpoint().session().await;
    cluster.node(1).sql("create table locked (id int primary key)").await;
    cluster.all_show("select count(*) from locked", &["0"]).await;
    let primary = cluster.write_endpoint().value("select node from synapsedb.node").await;
    let number: u16 = primary.parse().unwrap();
    let lock = cluster.node(number).session().await;
    lock.rows("begin; lock table locked").await.unwrap();
    cluster.node(number % 3 + 1).sql("insert into locked values (1)").await;
    says(cluster, &["status"], " lags by ").await;
    let client = async || drop(writer.rows("update kept set v = v + 1").await.unwrap());
    supervised.beside(&["update", "run", "--only-postgres", "--node", &primary], client).await;
    says(cluster, &["history"], &format!("node {primary} is drained")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_update_does_not_abort_a_long_transaction_routed_through_the_agent() {
    let cluster = binary().lay_out(1);
    cluster.command(&["up", "--detach", "--timeout", "300"]);
    let supervised = Supervised { cluster, installed: tempfile::tempdir().unwrap() };
    let (cluster, node) = (&supervised.cluster, supervised.cluster.node(1));
    let long = cluster.write_endpoint().session().await;
    long.rows("begin").await.unwrap();
    eventually("it has become a long one", NOTICED, async || {
        let status = node.http(HttpPort::Raft, "/status").await;
        let ms = status["components"]["router"]["status"]["oldest_transaction_ms"].as_u64();
        if ms > Some(3_000) { Ok(()) } else { Err(format!("{ms:?} ms")) }
    })
    .await;
    says(cluster, &["update", "run", "--timeout", "1"], "has a long transaction open").await;
    long.rows("commit").await.unwrap();
}

/// Commits directly on a node while its agent stops, as the agent's own tasks can. Returns the number of commits.
async fn write_until_shutdown(cluster: &Cluster, node: u16) -> tokio::task::JoinHandle<u32> {
    let session = cluster.node(node).session().await;
    let table = "create table late (id int primary key, n int); insert into late values (1, 0)";
    session.rows(table).await.unwrap();
    cluster.all_show("select n from late", &["0"]).await;
    session.rows("set synchronous_commit = local").await.unwrap();
    tokio::spawn(async move {
        let mut commits = 0;
        while session.rows("update late set n = n + 1").await.is_ok() {
            commits += 1;
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        commits
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn a_major_upgrade_preserves_the_origin_of_every_row() {
    let named = std::env::var(UPGRADE).unwrap_or_default();
    let Some((older, newer)) = named.split_once(':') else {
        return skip(&format!("{UPGRADE} does not name two versions of PostgreSQL"));
    };
    let supervised = Supervised::start(|node| node.configure("postgres.bin_dir", older)).await;
    let (cluster, first) = (&supervised.cluster, supervised.cluster.node(1));
    let writers = "select id, w.timestamp, o.roname from kept, pg_xact_commit_timestamp_origin(xmin) w \
                   left join pg_replication_origin o using (roident) where v = 0 order by id";
    let (before, version) =
        (first.rows(writers).await, first.value("show server_version_num").await);
    let is_newer =
        format!("select current_setting('server_version_num')::int / 10000 > {version} / 10000");

    let add_scan = "insert into scan default values";
    first
        .sql(&format!("create table scan (body oid default lo_from_bytea(0, 'scan')); {add_scan}"))
        .await;

    first.agent_server().sql("create publication everything for all tables").await;

    // If pg_upgrade refuses the upgrade, the node is unchanged.
    first.sql("create table refused (f regproc)").await;
    let one = ["update", "run", "--node", "1", "--bin-dir", newer];
    says(cluster, &one, "still runs PostgreSQL 15: pg_upgrade failed").await;
    first.sql("drop table refused").await;
    let client = async || cluster.node(2).sql("insert into kept (v) values (1)").await;
    let written = supervised.beside(&one, client).await;
    assert_eq!(first.value(&is_newer).await, "t");
    assert_eq!(first.rows(writers).await, before);
    let dump = Command::new(format!("{newer}/pg_dump")).arg(first.agent_server().url()).output();
    assert!(!crate::cli::succeeded(&dump.unwrap()).contains("SCHEMA synapsedb"));
    first.sql("alter table kept add column w int; update kept set w = 1 where v = 0").await;
    cluster.all_show("select sum(v) || ' ' || sum(w) from kept", &[&format!("{written} 3")]).await;

    first.sql("create schema later; create table later.t (id int primary key)").await;
    let published = "select count(*) from pg_publication_tables where (pubname, schemaname) = ('everything', 'later')";
    cluster.all_show(published, &["1"]).await;

    crate::databases::create_shop(cluster).await;
    let late = write_until_shutdown(cluster, 3).await;
    cluster.command(&["update", "run", "--bin-dir", newer]);
    let is_complete = format!("select n >= {} from late", late.await.unwrap());
    cluster.all_show(&is_complete, &["t"]).await;
    crate::databases::assert_replicates(cluster, "shop", 100).await;
    cluster.all_show(&is_newer, &["t"]).await;
    for node in cluster.nodes() {
        node.sql("insert into kept (w) values (1)").await;
        node.sql(add_scan).await;
    }
    cluster.all_show("select lo_get(body) = 'scan' from scan", &["t"; 4]).await;
    cluster.all_show("select sum(w) from kept", &["6"]).await;
    cluster.all_show("select count(*) from synapsedb.conflict", &["0"]).await;
    says(cluster, &["status"], "HEALTHY").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_major_upgrade_runs_no_background_workers_and_archives_only_the_wal_of_the_node() {
    let named = std::env::var(UPGRADE).unwrap_or_default();
    let Some((older, newer)) = named.split_once(':') else {
        return skip(&format!("{UPGRADE} does not name two versions of PostgreSQL"));
    };
    let cluster = binary().lay_out(1);
    for (key, value) in [
        ("bin_dir", older),
        ("settings.shared_preload_libraries", "pg_prewarm"),
        ("settings.archive_mode", "on"),
        ("settings.archive_command", "echo archiving WAL >&2"),
    ] {
        cluster.node(1).configure(&format!("postgres.{key}"), value);
    }
    cluster.command(&["up", "--detach", "--timeout", "300"]);
    let supervised = Supervised { cluster, installed: tempfile::tempdir().unwrap() };
    let (cluster, node) = (&supervised.cluster, supervised.cluster.node(1));
    cluster.command(&["update", "run", "--bin-dir", newer]);

    let log = std::fs::read_to_string(node.folder().join("postgres.log")).unwrap();
    let runs = log.split("database system is shut down");
    let private: Vec<_> = runs.filter(|run| run.contains("too many background workers")).collect();
    let archives: Vec<_> = private.iter().map(|run| run.contains("archiving WAL")).collect();
    assert!(archives.ends_with(&[true, false]), "{log}");
    let archivers = "select count(*) from pg_stat_activity where backend_type = 'archiver'";
    assert_eq!(node.agent_server().value(archivers).await, "1");
    assert_eq!(node.value("show max_worker_processes").await, "8");
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_quarantined_for_a_table_of_a_newer_agent_are_retried_automatically() {
    let cluster = crate::cluster(2).await;
    let (updated, older) = (cluster.node(1).agent_server(), cluster.node(2).agent_server());
    let rename = |from, to| {
        format!(
            "set session_replication_role = replica; alter table synapsedb.{from} rename to {to}"
        )
    };
    older.sql(&rename("sequence_taken", "unknown")).await;
    updated.sql("insert into synapsedb.sequence_taken values ('public', 's', 9, 1, false)").await;
    let waiting = "select max(attempts) from synapsedb.quarantine";
    eventually("it cannot be applied", NOTICED, async || older.shows(waiting, &["2"]).await).await;
    // This is the state left by an older agent, which does not retry.
    older
        .sql(&format!(
            "{}; update synapsedb.quarantine set attempts = 1",
            rename("unknown", "sequence_taken")
        ))
        .await;
    eventually("it is applied", NOTICED, async || {
        older.shows("select upto from synapsedb.sequence_taken where node = 9", &["1"]).await
    })
    .await;
    says(&cluster, &["status"], "HEALTHY").await;
}
