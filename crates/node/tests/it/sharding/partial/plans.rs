//! The rows that statements fetch, and the guard against reads that no router has planned.

use std::process::{Command, Stdio};

use synapsedb_dev::client::Session;
use synapsedb_dev::postgres::programs;
use synapsedb_dev::{Cluster, Node, eventually};

use super::{distribute, entries};
use crate::sharding::{Sharded, assert_refused, attempt, retry, run};

/// Keeps a transaction on the primary.
const BEGIN: &str = "begin; select now() where false";

#[tokio::test(flavor = "multi_thread")]
async fn statements_fetch_only_planned_rows_at_any_table_size() {
    let setup = format!("{}; select synapsedb.distribute('job', 'id')", include_str!("jobs.sql"));
    let sharded = Sharded::start(&setup).await;
    let (session, other) = (sharded.session().await, sharded.session().await);
    grow(&session, 1, 100).await;
    distribute(&sharded.cluster, &[("job", "id"), ("usage", "tenant"), ("visible", "id")], 2).await;
    let remote = async |key: &str| {
        let sql = format!(
            "select {key} from generate_series(1, 100) g, synapsedb.shards
            where shard = synapsedb.shard_of({key}) and {} <> all (replicas) order by g",
            sharded.nodes[0]
        );
        retry(&session, &sql).await
    };
    let (ids, tenants) = (remote("g").await, remote("'Ã©' || g % 10").await);
    let script =
        include_str!("job_statements.sql").replace(":id", &ids[0]).replace(":tenant", &tenants[0]);
    let small = fetched_rows(&session, &script).await;
    grow(&session, 101, 1000).await;
    assert_eq!(fetched_rows(&session, &script).await, small);
    assert!(small.iter().all(|(_, rows)| (1..30).contains(rows)), "{small:#?}");

    let composites = retry(&session, "select price from visible order by id limit 2").await;
    assert_eq!(composites, ["(EUR,1)", "(EUR,2)"]);
    let having = "select sum(6 / (id % 2)) from job group by id % 2 having id % 2 > 0";
    assert_eq!(retry(&session, having).await, ["3000"]);
    let join = "select count(*) from job j join visible v on v.id = j.id";
    let truncated = attempt(&session, &[BEGIN, "truncate visible", join, "rollback"]).await;
    assert_eq!(truncated.unwrap(), ["0"]);

    the_limit_rejects_large_fetches(&session).await;
    workers_take_different_jobs([&session, &other], &ids).await;
    nowait_fails_on_a_locked_copy(&session, &other, &ids[0]).await;
    copies_do_not_hide_later_commits(&session, &other, &ids[0]).await;
    a_limit_selects_no_outdated_copy(&session, &other, &ids[0]).await;
    copies_do_not_hide_later_deletes(&session, &other, &ids[0]).await;
    an_upsert_reports_the_violation_of_another_index(&session, &tenants[0]).await;
    cached_plans_do_not_bypass_the_guard(&session).await;
    policies_do_not_see_the_settings_of_other_clients(&sharded).await;
    keys_are_compared_in_the_encoding_of_the_database(&sharded.cluster);
    an_upgrade_creates_the_guards(sharded.cluster.node(sharded.nodes[1])).await;
}

async fn an_upgrade_creates_the_guards(node: &Node) {
    node.kill_agent();
    let downgrade = "set session_replication_role = replica;
        delete from pg_init_privs using pg_depend where (classoid, objoid, refobjid) = (classid, objid, 16383);
        delete from pg_depend where refobjid = 16383; delete from pg_extension where oid = 16383;
        drop function synapsedb.guard, synapsedb.guard_sequences cascade";
    crate::privileges::admin(node).sql(downgrade).await;
    node.start();
    let has_guards =
        async || node.server().shows("select count(*) from pg_statistic_ext", &["3"]).await;
    eventually("the tables have guards", crate::NOTICED, has_guards).await;
}

async fn grow(session: &Session, first: u32, last: u32) {
    let sql = format!(
        "insert into job select generate_series({first}, {last});
        insert into usage select 'Ã©' || g % 10, date '2020-01-01' + g / 10, 1 from generate_series({first}, {last}) g"
    );
    retry(session, &sql).await;
    retry(session, "analyze job, usage").await;
}

async fn fetched_rows(session: &Session, script: &str) -> Vec<(String, u32)> {
    let mut counts = Vec::new();
    for sql in entries(script) {
        let rows = attempt(session, &[BEGIN, &sql, "show synapsedb.fetched_rows", "rollback"])
            .await
            .expect(&sql);
        counts.push((sql, rows.last().unwrap().parse().unwrap()));
    }
    counts
}

async fn the_limit_rejects_large_fetches(session: &Session) {
    retry(session, "set synapsedb.fetch_rows_max = 50").await;
    for sql in ["table job", "update job set state = 1"] {
        assert_refused(session, sql, "fetches more than 50 rows").await;
    }
    assert_refused(session, "select * from job where 1 / (id - 7) > 0", "division by zero").await;
    attempt(session, &[BEGIN, "savepoint s"]).await.unwrap();
    assert_eq!(run(session, "delete from job").await.unwrap_err().0, "54000");
    for sql in ["rollback to s", "delete from job where id < 9", "rollback"] {
        run(session, sql).await.unwrap();
    }
    let batch = "select * from job join unnest($1::int[]) v (id) using (id)";
    assert_eq!(session.query(batch, &[&vec![1, 2, 3]]).await.unwrap().len(), 3);
    assert_eq!(retry(session, "select count(*), sum(state) from job").await, ["1000|0"]);
    retry(session, "reset synapsedb.fetch_rows_max").await;
}

async fn workers_take_different_jobs(workers: [&Session; 2], ids: &[String]) {
    retry(workers[0], &format!("update job set note = 'due' where id in ({})", ids.join(", ")))
        .await;
    let pop = "update job set note = 'done'
        where id = (select id from job where note = 'due' order by id limit 1 for update skip locked) returning id";
    for (worker, id) in workers.iter().zip(ids) {
        assert_eq!(attempt(worker, &[BEGIN, pop]).await.unwrap(), [id.as_str()]);
    }
    for worker in workers {
        run(worker, "commit").await.unwrap();
    }
    assert_eq!(retry(workers[0], pop).await, ids[2..3]);
}

async fn nowait_fails_on_a_locked_copy(holder: &Session, other: &Session, id: &str) {
    let lock = format!("select id from job where id + 0 = {id} for update nowait");
    let requests = [BEGIN, "set local lock_timeout = '1min'", &lock, "show lock_timeout"];
    assert_eq!(attempt(holder, &requests).await.unwrap().last().unwrap(), "1min");
    attempt(other, &[BEGIN, "set local statement_timeout = '30s'"]).await.unwrap();
    assert_eq!(run(other, &lock).await.unwrap_err().0, "55P03");
    for session in [holder, other] {
        run(session, "rollback").await.unwrap();
    }
}

async fn copies_do_not_hide_later_commits(borrower: &Session, writer: &Session, id: &str) {
    attempt(borrower, &[BEGIN, "delete from job where id < 50 and random() > 1"]).await.unwrap();
    retry(writer, &format!("update job set state = 7 where id = {id}")).await;
    assert_eq!(run(borrower, "select count(*), sum(state) from job").await.unwrap(), ["1000|7"]);
    assert_eq!(run(borrower, "delete from job where state = 7 returning id").await.unwrap(), [id]);
    retry(borrower, "rollback").await;
}

async fn a_limit_selects_no_outdated_copy(borrower: &Session, writer: &Session, id: &str) {
    let first = "select id from job where state = 7 order by id limit 1 for update";
    attempt(borrower, &[BEGIN, "delete from job where state = 7 and random() > 1"]).await.unwrap();
    retry(writer, &format!("update job set state = 8 where id = {id}")).await;
    assert_eq!(run(borrower, first).await.unwrap(), [""; 0]);
    retry(borrower, "rollback").await;
}

async fn copies_do_not_hide_later_deletes(borrower: &Session, writer: &Session, id: &str) {
    for sql in [
        format!("insert into job values ({id}) on conflict do nothing"),
        format!(
            "merge into job using (select {id} as i) v on id = i when not matched then insert values (i)"
        ),
    ] {
        attempt(borrower, &[BEGIN, &sql, &sql]).await.unwrap();
        retry(writer, &format!("delete from job where id = {id}")).await;
        run(borrower, &sql).await.unwrap();
        run(borrower, "commit").await.unwrap();
        assert_eq!(retry(writer, &format!("select id from job where id = {id}")).await, [id]);
    }
    let (fetch, insert) = (
        "delete from job where id < 50 and random() > 1",
        format!("insert into job values ({id})"),
    );
    attempt(borrower, &[BEGIN, fetch]).await.unwrap();
    retry(writer, &format!("delete from job where id = {id}")).await;
    run(borrower, &insert).await.unwrap();
    run(borrower, "commit").await.unwrap();

    // A cursor keeps the copies, so an outdated one is detected instead.
    attempt(borrower, &[BEGIN, fetch, "declare c cursor for select"]).await.unwrap();
    retry(writer, &format!("update job set state = 9 where id = {id}")).await;
    assert_eq!(run(borrower, "delete from job where state = 9").await.unwrap_err().0, "40001");
    retry(borrower, "rollback").await;
}

async fn an_upsert_reports_the_violation_of_another_index(session: &Session, tenant: &str) {
    retry(
        session,
        &format!("update usage set code = 1 where tenant = '{tenant}' and day = '2020-01-03'"),
    )
    .await;
    let sql = format!(
        "insert into usage values ('{tenant}', '2030-01-01', 1, 1) on conflict (tenant, day) do nothing"
    );
    retry(session, BEGIN).await;
    assert_eq!(run(session, &sql).await.unwrap_err().0, "23505");
    retry(session, "rollback").await;
}

async fn cached_plans_do_not_bypass_the_guard(session: &Session) {
    retry(session, "select synapsedb.set_shard_local('declared()')").await;
    for reset in ["select", "reset all", "rollback to s"] {
        let calls = [
            "begin",
            "set local synapsedb.shard_key = 1",
            "select declared()",
            "savepoint s",
            reset,
        ];
        attempt(session, &calls).await.unwrap();
        assert_eq!(run(session, "select count_jobs()").await.unwrap_err().0, "0A000", "{reset}");
        retry(session, "rollback").await;
    }
    // The first line of each context is the guard's own.
    let translated = r#"select synapsedb.is_internal_read('job',
            e'PL/pgSQL-Funktion synapsedb.guard(oid) Zeile 9\n' || line)
        from unnest(array['SQL-Anweisung »SELECT 1 FROM ONLY "public"."job" x WHERE "id" OPERATOR(pg_catalog.=) $1«',
            e'SQL-Anweisung »table job«\nPL/pgSQL-Funktion count_jobs() Zeile 1']) line"#;
    assert_eq!(retry(session, translated).await, ["t", "f"]);
}

async fn policies_do_not_see_the_settings_of_other_clients(sharded: &Sharded) {
    let (reader, setter, count) =
        (sharded.session().await, sharded.session().await, "select count(*) from visible");
    retry(&reader, BEGIN).await;
    for _ in 0..3 {
        assert_eq!(
            attempt(&setter, &[BEGIN, "set local app.id = 3", count, "commit"]).await.unwrap(),
            ["1"]
        );
        assert_eq!(run(&reader, count).await.unwrap(), ["50"]);
    }
}

/// In LATIN1, the bytes of these keys are also valid UTF-8.
fn keys_are_compared_in_the_encoding_of_the_database(cluster: &Cluster) {
    let (server, file) = (cluster.write_endpoint(), cluster.data().join("latin1.sql"));
    let query = |n| {
        format!(
            "select count(*) from usage where tenant = 'Ã©{n}' {};",
            ["", "and tenant <> 'ü'"][n % 2]
        )
    };
    std::fs::write(
        &file,
        Vec::from_iter(String::from_iter((0..10_usize).map(query)).chars().map(|it| it as u8)),
    )
    .unwrap();
    let output = Command::new(programs(None).unwrap().join("psql"))
        .envs([("PGPASSWORD", server.password.as_str()), ("PGCLIENTENCODING", "LATIN1")])
        .args(["-XAt", &server.url()])
        .stdin(Stdio::from(std::fs::File::open(file).unwrap()))
        .output()
        .unwrap();
    assert_eq!(output.stdout, b"100\n".repeat(10), "{output:?}");
}
