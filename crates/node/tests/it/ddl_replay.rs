//! Other nodes run DDL under the user's settings, and without stalling replication or their readers.

use synapsedb_dev::{Cluster, HttpPort, Node, eventually};

use crate::{NOTICED, binary, cluster};

const PENDING: &str = "select action, index_name from synapsedb.pending_index order by id";

async fn wait_until(node: &Node, sql: &str, expected: &[&str]) {
    let server = node.agent_server();
    eventually(sql, NOTICED, async || server.shows(sql, expected).await).await;
}

/// Waits until the node's replication status contains a text.
async fn status_shows(node: &Node, text: &str) {
    eventually(text, NOTICED, async || {
        let status = node.http(HttpPort::Raft, "/replication/status").await.to_string();
        if status.contains(text) { Ok(()) } else { Err(status) }
    })
    .await;
}

/// Node 2 never cancels a client and waits long for a lock. Node 3 cancels early.
async fn cluster_with_limits() -> Cluster {
    let cluster = binary().lay_out(3);
    cluster.node(2).configure("replication.ddl_delay_max_ms", 0);
    cluster.node(2).configure("replication.lock_timeout_ms", 600_000);
    cluster.node(2).configure("replication.row_timeout_ms", 700_000);
    cluster.node(3).configure("replication.ddl_delay_max_ms", 200);
    cluster.start().await;
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn ddl_runs_under_the_settings_of_the_users_session() {
    let cluster = cluster(2).await;
    let session = cluster.node(1).session().await;
    for sql in [
        "create schema replayed",
        "set search_path = replayed",
        "set app.tenant = 'a'; set app.label = 'seven'",
        "create table project (id int primary key, tenant text); insert into project values (1, 'a'), (2, 'b')",
        "create table task (id int primary key, tenant text); insert into task values (1, 'a'), (2, 'b')",
        "alter table project enable row level security, force row level security",
        "alter table task enable row level security, force row level security",
        "create policy own on task using (tenant = current_setting('app.tenant', true))",
        "alter table task add project int, add foreign key (project) references project",
        "create function label() returns text language plpgsql as $$ begin return current_setting('app.label'); end $$",
        "set maintenance_work_mem = '77MB'; set work_mem = '9MB'; set enable_sort = off",
        "set array_nulls = off; set transform_null_equals = on; set statement_timeout = '1h'",
        "alter table task add check (concat_ws('|', label(),
             current_setting('maintenance_work_mem'), current_setting('work_mem'), current_setting('enable_sort'),
             current_setting('enable_hashjoin'), ('{NULL}'::text[])[1], 1 = null) = 'seven|77MB|9MB|off|on|NULL|f')",
        "create function limited() returns int language sql set statement_timeout from current return 1",
        "reset all",
        "alter table replayed.task add check (current_setting('work_mem') <> '9MB')",
    ] {
        session.rows(sql).await.unwrap();
    }
    // The peer has the constraints only if its own validation has succeeded.
    let added = "select count(*) from pg_constraint
        where conrelid = 'replayed.task'::regclass and contype in ('c', 'f')";
    cluster.all_show(added, &["3"]).await;
    cluster
        .all_show_as(1, "select proconfig from pg_proc where oid = 'replayed.limited'::regproc")
        .await;

    // A parameter that the role may not set, or that this server does not know, is ignored.
    let run = r#"begin; select synapsedb.run_ddl('synapsedb', 'public',
        'do $$ begin assert current_setting(''allow_system_table_mods'') = ''off''; end $$',
        '{"allow_system_table_mods": "on", "of_another_version": "on"}'); rollback"#;
    cluster.node(2).agent_server().sql(run).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_index_statements_run_in_the_background() {
    let cluster = cluster_with_limits().await;
    let setup = "create table other (id int primary key);
        create table t (id int primary key, v int, w int) with (fillfactor = 10);
        insert into t select i, i, i from generate_series(1, 5000) i";
    cluster.node(1).sql(setup).await;
    cluster.all_show("select count(*) from t", &["5000"]).await;
    build_survives_kills_and_delays_only_dependent_ddl(&cluster).await;
    row_that_needs_a_drop_waits_for_it(&cluster).await;
    failed_build_is_quarantined_and_can_be_retried(&cluster).await;
    for node in cluster.nodes() {
        wait_until(node, PENDING, &[]).await;
        wait_until(node, "select reason from synapsedb.quarantine", &[]).await;
        wait_until(node, "select indexrelid::regclass from pg_index where not indisvalid", &[])
            .await;
        wait_until(node, "select tgname from pg_trigger where tgname ~ '^synapsedb_build'", &[])
            .await;
    }
}

async fn build_survives_kills_and_delays_only_dependent_ddl(cluster: &Cluster) {
    let (origin, peer) = (cluster.node(1), cluster.node(2));
    // A concurrent build waits for older snapshots.
    let report = peer.session().await;
    report.rows("begin isolation level repeatable read; select 1").await.unwrap();
    origin.sql("create unique index concurrently on t (v)").await;
    origin.sql("create table unrelated (id int primary key)").await;
    origin.sql("insert into t values (0, 0, 0); insert into unrelated values (1)").await;
    cluster.all_show("select count(*) from t, unrelated", &["5001"]).await;
    wait_until(peer, PENDING, &["create|t_v_idx"]).await;
    status_shows(peer, "CREATE INDEX CONCURRENTLY public.t_v_idx").await;
    for sql in ["insert into t values (-1, 1, 1)", "alter table t add unique using index t_v_idx"] {
        assert_eq!(peer.server().sqlstate(sql).await, "40001", "{sql}");
    }

    let build = "from pg_stat_activity where application_name = 'synapsedb index build' and wait_event = 'virtualxid'";
    wait_until(peer, &format!("select count(*) {build}"), &["1"]).await;
    peer.kill_agent();
    peer.agent_server().sql(&format!("select pg_terminate_backend(pid) {build}")).await;
    peer.start();
    cluster.wait_ready().await;

    origin.sql("comment on index t_v_idx is 'built'").await;
    status_shows(peer, "for CREATE INDEX CONCURRENTLY public.t_v_idx").await;
    report.rows("commit").await.unwrap();
    cluster.all_show("select obj_description(to_regclass('t_v_idx'))", &["built"]).await;
    origin.sql("alter table t add constraint t_v unique using index t_v_idx").await;
    let indexes = "select indexname from pg_indexes where tablename = 't' order by 1";
    cluster.all_show(indexes, &["t_pkey", "t_v"]).await;
    assert_eq!(peer.server().sqlstate("insert into t values (-1, 1, 1)").await, "23505");
}

async fn row_that_needs_a_drop_waits_for_it(cluster: &Cluster) {
    let (origin, peer) = (cluster.node(1), cluster.node(2));
    origin.sql("create unique index t_w on t (w)").await;
    cluster.all_show("select to_regclass('t_w')", &["t_w"]).await;
    let report = peer.session().await;
    report.rows("begin; select count(*) from t").await.unwrap();
    origin.sql("drop index concurrently t_w").await;
    origin.sql("insert into other values (1); insert into t values (-1, -1, -1)").await;
    cluster.all_show("select count(*) from t, other", &["5002"]).await;
    wait_until(peer, PENDING, &["drop|t_w"]).await;
    origin.sql("insert into t values (-2, -2, 7)").await;
    status_shows(peer, "for DROP INDEX CONCURRENTLY public.t_w").await;
    report.rows("commit").await.unwrap();
    cluster.all_show("select id from t where w = 7 order by id", &["-2", "7"]).await;
    cluster.all_show("select to_regclass('t_w') is null", &["t"]).await;
}

async fn failed_build_is_quarantined_and_can_be_retried(cluster: &Cluster) {
    let (origin, peer) = (cluster.node(1), cluster.node(2));
    // The rows of an unlogged table stay on their node.
    let setup = "create unlogged table obstacle (id int primary key);
        create function checked(v int) returns int language plpgsql immutable as $$ begin
            if exists (select from public.obstacle) then
                raise exception 'obstacle for % with %', session_user, current_setting('maintenance_work_mem');
            end if;
            return v;
        end $$";
    origin.sql(setup).await;
    cluster.all_show("select checked(1)", &["1"]).await;
    peer.sql("insert into obstacle values (1)").await;
    let session = origin.session().await;
    session.rows("set maintenance_work_mem = '77MB'").await.unwrap();
    session.rows("create index concurrently t_checked on t (checked(v))").await.unwrap();
    let quarantined =
        "select kind, reason ~ 'obstacle for synapsedb with 77MB' from synapsedb.quarantine";
    wait_until(peer, quarantined, &["ddl|t"]).await;
    peer.shows("select to_regclass('t_checked') is null", &["t"]).await.unwrap();
    peer.sql("delete from obstacle").await;
    let id = peer.value("select id from synapsedb.quarantine").await;
    cluster.command(&["repl", "retry", &format!("2/{id}")]);
    cluster
        .all_show(
            "select indisvalid from pg_index where indexrelid = to_regclass('t_checked')",
            &["t"],
        )
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn ddl_lets_readers_pass_and_cancels_a_blocker_after_the_limit() {
    let cluster = cluster_with_limits().await;
    let [origin, unlimited, limited] = [1, 2, 3].map(|number| cluster.node(number));
    origin.sql("create table t (id int primary key); insert into t values (1)").await;
    cluster.all_show("select count(*) from t", &["1"]).await;
    for (statement, effect) in [
        (
            "alter table t add v int",
            "select count(*) = 1 from pg_attribute where (attrelid, attname) = ('t'::regclass, 'v')",
        ),
        ("truncate t", "select count(*) = 0 from t"),
    ] {
        let (kept, ended) = (unlimited.session().await, limited.session().await);
        for report in [&kept, &ended] {
            report.rows("begin; select count(*) from t").await.unwrap();
        }
        origin.sql(statement).await;
        wait_until(limited, effect, &["t"]).await;
        assert!(ended.rows("select 1").await.is_err(), "{statement}");

        let retries =
            "select count(*) from pg_stat_activity where application_name = 'synapsedb apply 1'
            and query ~ 'synapsedb.run_' and wait_event in ('relation', 'PgSleep')";
        wait_until(unlimited, retries, &["1"]).await;
        unlimited.sql("set lock_timeout = '100s'; select count(*) from t").await;
        unlimited.shows(effect, &["f"]).await.unwrap();
        kept.rows("commit").await.unwrap();
        cluster.all_show(effect, &["t"]).await;
    }
    assert!(limited.log().contains("replication.ddl_delay_max_ms"), "{}", limited.log_tail());
}

/// Event triggers report no command for these statements.
#[tokio::test(flavor = "multi_thread")]
async fn removals_from_a_publication_are_replicated() {
    let cluster = cluster(2).await;
    let admin = cluster.node(1).agent_server();
    let setup = "create schema s; create schema other; create table other.d (); create table s.a ();
        create table s.b (); create table s.c (); create publication p for table s.a, s.b, s.c, tables in schema other";
    let tables = "select string_agg(tablename, '' order by tablename) from pg_publication_tables where pubname = 'p'";
    for (sql, expected) in [
        (setup, "abcd"),
        ("alter publication p drop tables in schema other", "abc"),
        ("alter publication p drop table s.c", "ab"),
        ("alter publication p set table s.a", "a"),
    ] {
        admin.sql(sql).await;
        cluster.all_show(tables, &[expected]).await;
    }
}
