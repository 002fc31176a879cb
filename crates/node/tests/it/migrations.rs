//! `synapsedb schema`: migrations as jobs, with files as people save them, failures, cancellation and kills.

use std::process::Command;

use serde_json::{Value, json};
use synapsedb_dev::client::Session;
use synapsedb_dev::{Cluster, HttpPort, Node, eventually};

use crate::failover::make_primary;
use crate::{NOTICED, cluster};

const LOG: &str = "select string_agg(entry, ' ' order by entry) from log";

/// A cluster and a directory of migration files.
struct Project {
    cluster: Cluster,
    directory: tempfile::TempDir,
}

/// Sessions that hold an advisory lock on every node, so that a migration waits wherever it runs.
struct Gate(Vec<Session>);

#[tokio::test(flavor = "multi_thread")]
async fn files_are_planned_applied_once_and_resumed_after_errors() {
    let project = Project::start().await;
    directory_runs_in_order_and_once(&project).await;
    repeatable_files_run_after_each_change(&project).await;
    undo_scripts_of_other_tools_do_not_run(&project).await;
    invalid_files_change_nothing(&project).await;
    failed_step_reports_how_to_continue(&project).await;
    maintenance_commands_reach_all_nodes(&project).await;
    plan_reports_locks_and_rewrites(&project).await;
    files_run_with_the_privileges_of_their_role(&project).await;
    cancellation_rolls_back_the_current_step(&project).await;
    quarantine_on_a_peer_fails_the_job(&project).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_job_survives_kills_and_commits_each_step_once() {
    let project = Project::start().await;
    let cluster = &project.cluster;

    // A step that was announced but failed must not make later jobs wait for its node.
    let abandoned = project.write("abandoned.sql", "create index concurrently on missing (a)");
    project.fails(&["apply", &abandoned], &["42P01"]);

    // All agents are killed, and later the whole node that runs the job.
    let sql = "set search_path = app; create schema app; insert into public.log values ('a');
        create index concurrently log_entry on public.log (entry);
        select pg_advisory_xact_lock(1); create table placed (); insert into public.log values ('b');";
    let gate = Gate::close(cluster, 1).await;
    let job = project.submit("killed.sql", sql);
    Gate::await_waiter(cluster, 1).await;
    cluster.all_show("select count(*) from synapsedb.migration", &["2"]).await;
    cluster.nodes().iter().for_each(Node::kill_agent);
    let waiters =
        "select count(*) from pg_locks where locktype = 'advisory' and objid = 1 and not granted";
    cluster.all_show(waiters, &["0"]).await;
    cluster.start().await;
    let lost = Gate::await_waiter(cluster, 1).await;
    lost.kill_agent();
    lost.kill_postgres();
    drop(gate);
    let finished = project.await_job(&job, |job| job["finished_at"].is_string()).await;
    assert_eq!(finished["state"], "succeeded", "{finished}");
    assert_ne!(finished["steps"][0]["node"], lost.number(), "{finished}");
    project.succeeds(&["apply", &project.write("minority.sql", "insert into log values ('c')")]);
    lost.start();
    cluster.wait_ready().await;
    cluster.all_show(LOG, &["a b c"]).await;
    cluster.all_show("select count(*) from app.placed", &["0"]).await;

    // A node is lost with a commit that no other node has received.
    let (first, second) = (Gate::close(cluster, 2).await, Gate::close(cluster, 3).await);
    let sql = "set synchronous_commit = local; select pg_advisory_xact_lock(2); insert into log values ('d'); commit;
        select pg_advisory_xact_lock(3); insert into log values ('e');";
    let job = project.submit("unreplicated.sql", sql);
    let lost = Gate::await_waiter(cluster, 2).await;
    lost.pause_decoding().await;
    drop(first);
    Gate::await_waiter(cluster, 3).await;
    lost.kill_agent();
    drop(second);
    let is_waiting =
        |job: &Value| job["progress"]["activity"].to_string().contains("may have committed");
    project.await_job(&job, is_waiting).await;
    lost.resume_decoding().await;
    lost.start();
    project.await_job(&job, |job| job["state"] == "succeeded").await;
    cluster.all_show(LOG, &["a b c d e"]).await;
    cluster.all_show("select count(*) from synapsedb.quarantine", &["0"]).await;
    for node in cluster.nodes() {
        eventually("the credentials are removed", NOTICED, async || {
            let files = std::fs::read_dir(node.folder().join("secrets/migrations"))
                .into_iter()
                .flatten()
                .count();
            if files == 0 { Ok(()) } else { Err(format!("{files} files")) }
        })
        .await;
    }
}

async fn directory_runs_in_order_and_once(project: &Project) {
    let dump = "\u{feff}\\restrict key\r\nSET client_encoding = 'UTF8';\r\n\
        SELECT pg_catalog.set_config('search_path', '', false);\r\n\
        CREATE TABLE public.item (id int PRIMARY KEY, name varchar(10));\r\n\
        COPY public.item (id, name) FROM stdin;\r\n1\tit's é\r\n\\.\r\n\\unrestrict key\r\n";
    project.write("all/V1__dump.sql", dump);
    let wrapped = "\u{feff}BEGIN;\nalter table item add price int default 7;\nCOMMIT";
    project.write(
        "all/V2__utf16.sql",
        wrapped.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>(),
    );
    project.write("all/V2__utf16.down.sql", "drop table item");
    let large = format!("-- {}\nupdate item set price = price + 1", "x".repeat(3 << 20));
    project.write("all/V10__large.sql", large);
    let directory = project.path("all");
    for expected in ["Files applied: 3;", "Files applied: 0;"] {
        let job = project.succeeds(&["apply", &directory]);
        assert!(job["steps"][0]["message"].to_string().contains(expected), "{job}");
        project.cluster.all_show("select name || price from item", &["it's é8"]).await;
    }
    project
        .cluster
        .all_show("select count(*) from synapsedb.migration where is_complete", &["3"])
        .await;
    let listing = project.succeeds(&["ls"]);
    assert_eq!(listing["migrations"][2]["name"], "V10__large.sql", "{listing}");
    project.write("all/V1__dump.sql", dump.replace("\r\n", "\n"));
    assert_eq!(project.succeeds(&["plan", &directory])["files"][0]["state"], "applied");
    project.write("all/V2__utf16.sql", "alter table item add cost int");
    project.fails(&["apply", &directory], &["V2__utf16.sql has changed"]);
    project.fails(&["apply", &project.path("all/V2__utf16.down.sql")], &["undoes a migration"]);
}

async fn undo_scripts_of_other_tools_do_not_run(project: &Project) {
    project.write("tools/1_steps.sql", "create table steps as select '' as names");
    let files = [
        ("2-x-up.sql", "UP"),
        ("2-x-down.sql", "DOWN"),
        ("3_scale_down.sql", "-- Down migration\nUP"),
        ("4.undo.x.sql", "DOWN"),
        ("4.x.rollback.sql", "DOWN"),
        ("5.sql", "-- Up Migration\nUP\n-- Down Migration\nDOWN"),
        ("6.sql", "UP\n---- create above / drop below ----\nDOWN"),
        ("7.sql", "-- migrate:up\nUP\n-- migrate:down\nDOWN\n-- migrate:up\nUP"),
        ("R__view.sql", "UP"),
        ("R__view2.sql", "UP"),
    ];
    for (letter, (name, sql)) in ('a'..='z').zip(files) {
        let up = format!("update steps set names = names || '{letter}';");
        project.write(
            &format!("tools/{name}"),
            sql.replace("UP", &up).replace("DOWN", "drop table steps;"),
        );
    }
    project.succeeds(&["apply", &project.path("tools")]);
    project.cluster.all_show("select names from steps", &["acfghhij"]).await;
    project.fails(&["apply", &project.path("tools/2-x-down.sql")], &["undoes a migration"]);
}

async fn repeatable_files_run_after_each_change(project: &Project) {
    project.write("repeated/V20__runs.sql", "create table runs as select '' as versions");
    let write = |version: &str, rest: &str| {
        let sql = format!("update runs set versions = versions || '{version}'; {rest}");
        project.write("repeated/R__runs.sql", sql)
    };
    for version in ["a", "b", "b", "a"] {
        write(version, "");
        project.succeeds(&["apply", &project.path("repeated")]);
    }
    // A failed run starts over if its applied part has changed, and continues otherwise.
    for (version, run) in [("c", "R__runs.sql#4"), ("d", "R__runs.sql#5")] {
        project.fails(&["apply", &write(version, "commit; select 1 / 0")], &[run, "22012"]);
    }
    project.succeeds(&["apply", &write("d", "commit; select 1")]);
    project.cluster.all_show("select versions from runs", &["abacd"]).await;
}

async fn invalid_files_change_nothing(project: &Project) {
    for (sql, expected) in [
        ("create table u (\n a int,,\n b int\n)", "bad.sql, line 3: syntax error"),
        ("create extension no_such_extension", "is not available on node"),
        ("insert into log\nselect missing", "bad.sql, line 3: ERROR 42703"),
        ("select 1 / 0", "Nothing of bad.sql is applied"),
    ] {
        let file = project.write("bad.sql", format!("create table untouched ();\n{sql}"));
        project.fails(&["apply", &file], &[expected]);
        project.cluster.all_show("select to_regclass('untouched') is null", &["t"]).await;
    }
}

async fn failed_step_reports_how_to_continue(project: &Project) {
    let sql = "create table twice as select 1 as v from generate_series(1, 2);\n\
        create unique index concurrently twice_v on twice (v);\n\
        do $$ begin insert into log values ('a'); commit; end $$;";
    let file = project.write("steps.sql", sql);
    project.fails(
        &["apply", &file],
        &["steps.sql, line 2: ERROR 23505", "up to, but not including, line 2"],
    );
    project.write("steps.sql", sql.replace("1, 2", "1, 1"));
    project.fails(&["apply", &file], &["the applied part of steps.sql has changed"]);
    project.write("steps.sql", sql.replace("unique ", ""));
    project.succeeds(&["apply", &file]);
    let index =
        "select indisvalid and not indisunique from pg_index where indrelid = 'twice'::regclass";
    project.cluster.all_show(index, &["t"]).await;
    project.cluster.all_show(LOG, &["a"]).await;
}

async fn maintenance_commands_reach_all_nodes(project: &Project) {
    let sql = "create schema loaded; set search_path = loaded;
        create table t (id int primary key) with (autovacuum_enabled = off);
        insert into t select generate_series(1, 100); analyze t";
    project.succeeds(&["apply", &project.write("analyze.sql", sql)]);
    let analyzed = "select attname from pg_stats where schemaname = 'loaded'";
    project.cluster.all_show(analyzed, &["id"]).await;
}

async fn plan_reports_locks_and_rewrites(project: &Project) {
    let sql = "alter table item alter name type varchar(20);
        alter table item alter name type varchar(15);
        alter table item add a timestamptz default now();
        alter table item add b float default random();
        drop index concurrently twice_v;";
    // A plan must not wait for writers.
    let mut writers = Vec::new();
    for node in project.cluster.nodes() {
        writers.push(node.session().await);
        writers.last().unwrap().rows("begin; lock item in row exclusive mode").await.unwrap();
    }
    let plan = project.succeeds(&["plan", &project.write("plan.sql", sql)]);
    let summary = |one: &Value| {
        json!([one["step"], one["locks"][0]["relation"], one["locks"][0]["mode"], one["rewrites"]])
    };
    let statements: Vec<_> =
        plan["files"][0]["statements"].as_array().unwrap().iter().map(summary).collect();
    let item = |rewrites| json!([1, "public.item", "ACCESS EXCLUSIVE", rewrites]);
    let index = json!([2, "public.twice", "SHARE UPDATE EXCLUSIVE", false]);
    assert_eq!(statements, [item(false), item(true), item(false), item(true), index], "{plan}");
    let columns =
        "select count(*) from pg_attribute where attrelid = 'item'::regclass and attnum > 0";
    project.cluster.all_show(columns, &["3"]).await;
}

async fn files_run_with_the_privileges_of_their_role(project: &Project) {
    let role = project.write("role.sql", "create role reader login password 'secret'");
    project.succeeds(&["apply", "--admin", &role]);
    project
        .cluster
        .all_show("select count(*) from pg_roles where rolname = 'reader'", &["1"])
        .await;
    let file =
        project.write("denied.sql", "reset session authorization; reset role;\ndelete from log");
    for (password, expected) in [("secret", "line 2: ERROR 42501"), ("wrong", "28P01")] {
        let (code, _, text) = project.run(&["apply", "-U", "reader", &file], password);
        assert!(code == 1 && text.contains(expected), "{text}");
    }
    let node = project.cluster.node(1);
    let body = json!({ "role": "synapsedb", "scram_keys": "0".repeat(128), "files": [{ "name": "a", "sql": "" }] });
    let url = node.url(HttpPort::Raft, "/schema/jobs");
    let post = move || synapsedb_dev::http::client().post(url).json(&body).send().unwrap().status();
    assert_eq!(tokio::task::spawn_blocking(post).await.unwrap(), 403);
    assert_eq!(
        node.server().sqlstate("select synapsedb.record_migration(1, '', true)").await,
        "42501"
    );
    assert!(!node.http(HttpPort::Raft, "/schema/jobs").await.to_string().contains("secret"));
}

async fn cancellation_rolls_back_the_current_step(project: &Project) {
    let cluster = &project.cluster;
    let gate = Gate::close(cluster, 1).await;
    let sql = "insert into log values ('b'); commit;\ninsert into log values ('c');\nselect pg_advisory_xact_lock(1)";
    let running = project.submit("cancelled.sql", sql);
    let queued = project.submit("queued.sql", "insert into log values ('never')");
    project
        .await_job(&running, |job| job["progress"]["activity"] == "cancelled.sql, line 3: SELECT")
        .await;
    assert_eq!(project.succeeds(&["cancel", &queued])["steps"][0]["state"], "pending");
    let job = project.succeeds(&["cancel", &running]);
    assert!(job["steps"][0]["message"].to_string().contains("not including, line 2"), "{job}");
    drop(gate);
    cluster.all_show(LOG, &["a b"]).await;
    project.succeeds(&["apply", &project.path("cancelled.sql")]);
    cluster.all_show(LOG, &["a b c"]).await;
    project.fails(&["show", "unknown"], &["does not exist"]);
}

async fn quarantine_on_a_peer_fails_the_job(project: &Project) {
    let local = "set session_replication_role = replica; create view public.priced as select price from public.item";
    project.cluster.node(3).agent_server().sql(local).await;
    let file = project.write("drop.sql", "alter table item drop price");
    // A later job reports the quarantine too, although it skips the file.
    for _ in 0..2 {
        eventually("the job names the node", NOTICED, async || {
            let (code, _, text) = project.run(&["apply", &file], "synapsedb");
            if code == 1 && text.contains("node 3 has quarantined") { Ok(()) } else { Err(text) }
        })
        .await;
    }
}

impl Project {
    async fn start() -> Self {
        let cluster = cluster(3).await;
        make_primary(&cluster, 1).await;
        cluster.node(1).sql("create table log (entry text, id bigserial primary key)").await;
        cluster.all_show("select count(*) from log", &["0"]).await;
        Self { cluster, directory: tempfile::tempdir().unwrap() }
    }

    fn path(&self, name: &str) -> String {
        self.directory.path().join(name).to_string_lossy().into_owned()
    }

    fn write(&self, name: &str, contents: impl AsRef<[u8]>) -> String {
        let path = self.directory.path().join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, contents).unwrap();
        self.path(name)
    }

    /// Runs a `schema` command. Returns its exit code, its JSON and everything that it printed.
    fn run(&self, arguments: &[&str], password: &str) -> (i32, Value, String) {
        let mut command = Command::new(self.cluster.binary().path());
        command.arg("schema").args(arguments).args(["--json", "--data"]).arg(self.cluster.data());
        let output = command.env("PGPASSWORD", password).output().unwrap();
        let text =
            String::from_utf8_lossy(&[&output.stdout[..], &output.stderr].concat()).into_owned();
        (
            output.status.code().unwrap(),
            serde_json::from_slice(&output.stdout).unwrap_or_default(),
            text,
        )
    }

    #[track_caller]
    fn succeeds(&self, arguments: &[&str]) -> Value {
        let (code, body, text) = self.run(arguments, "synapsedb");
        assert_eq!(code, 0, "{arguments:?}: {text}");
        body
    }

    #[track_caller]
    fn fails(&self, arguments: &[&str], expected: &[&str]) {
        let (code, _, text) = self.run(arguments, "synapsedb");
        assert!(
            code == 1 && expected.iter().all(|part| text.contains(part)),
            "{expected:?}: {code} {text}"
        );
    }

    fn submit(&self, name: &str, sql: &str) -> String {
        let submitted = self.succeeds(&["apply", "--detach", &self.write(name, sql)]);
        submitted["id"].as_str().unwrap().to_owned()
    }

    async fn await_job(&self, id: &str, is_expected: impl Fn(&Value) -> bool) -> Value {
        let mut found = Value::Null;
        eventually("the job has the expected state", NOTICED, async || {
            let (_, job, text) = self.run(&["show", id], "synapsedb");
            found = job;
            if is_expected(&found) { Ok(()) } else { Err(text) }
        })
        .await;
        found
    }
}

impl Gate {
    async fn close(cluster: &Cluster, key: u32) -> Self {
        let mut gate = Self(Vec::new());
        for node in cluster.nodes() {
            let session = node.session().await;
            session.rows(&format!("select pg_advisory_lock({key})")).await.unwrap();
            gate.0.push(session);
        }
        gate
    }

    /// Returns the node on which a migration waits at the gate.
    async fn await_waiter(cluster: &Cluster, key: u32) -> &Node {
        let sql = format!(
            "select count(*) from pg_locks where locktype = 'advisory' and objid = {key} and not granted"
        );
        let mut found = None;
        eventually("a migration waits at the gate", NOTICED, async || {
            for node in cluster.nodes() {
                if node.shows(&sql, &["1"]).await.is_ok() {
                    found = Some(node);
                    return Ok(());
                }
            }
            Err("no session waits".to_owned())
        })
        .await;
        found.unwrap()
    }
}
