//! DDL on partially stored tables.

use std::path::Path;
use std::process::Command;

use synapsedb_dev::client::Session;
use synapsedb_dev::{Cluster, eventually};

use super::{assert_stored, await_owners, await_placement, distribute, entries};
use crate::not_replicated::psql;
use crate::sharding::faults::command;
use crate::sharding::row_locks::waits_for;
use crate::sharding::{Sharded, assert_refused, attempt, retry, run};
use crate::{NOTICED, drivers};

const TABLES: &str = "create domain amount as int;
    create function same(i int) returns int immutable return i;
    create table kind (id int primary key);
    create table item (k int primary key, n int, m int, s varchar(9), big bigint, d amount, long text, unique (k, m));
    create table part (k int, id int, n int, primary key (k, id));
    create table lone (id serial primary key, k int, number serial);
    insert into kind values (1);
    insert into item select g, g, 1, 'a', g, g from generate_series(1, 40) g;
    insert into part select k, 1, 1 from item";
const VIOLATIONS: [&str; 3] = [
    "update item set n = null, m = 0, s = 'long', big = 1e12, d = 100,
        long = (select string_agg(md5(g::text), '') from generate_series(1, 400) g) where k = $K",
    "insert into part values ($K, 2, 1)",
    "insert into lone (k) values ($K)",
];
/// Requests, and a part of their error messages.
const REFUSALS: [(&str, &str); 13] = [
    ("create unique index concurrently on item (big)", "does not include the key"),
    ("create unique index concurrently on lone (number)", "does not include the key"),
    ("alter table lone add unique (number)", "does not include the key"),
    ("alter table lone alter k type bigint using k + 1", "could change the values of key"),
    ("alter table lone alter k type text", "could change the values of key"),
    ("alter table item add u uuid default gen_random_uuid()", "not immutable"),
    ("alter table item alter n type bigint using same(n)", "not immutable"),
    ("alter table item add t date default current_date, alter n type bigint", "not immutable"),
    ("alter table item add r float8 default random(), alter r set default 0", "not immutable"),
    ("alter table item add check (m > 0) not valid", "although it is NOT VALID"),
    ("alter domain amount add check (value < 100) not valid", "although it is NOT VALID"),
    ("truncate kind; alter table lone add foreign key (id) references kind", "after writes"),
    ("delete from kind; alter table lone add foreign key (id) references kind", "after writes"),
];
/// Like [`REFUSALS`], for the fully stored child table that `migrations.sql` creates.
const CHILD_REFUSALS: [(&str, &str); 4] = [
    ("alter table note add foreign key (k) references item", "existing rows"),
    ("alter table note alter k type bigint", "existing rows"),
    (
        "begin isolation level repeatable read ;; alter table note add foreign key (other) references item",
        "existing rows",
    ),
    ("select synapsedb.distribute('note', 'id', replicas => 2)", "does not connect the shard keys"),
];

#[tokio::test(flavor = "multi_thread")]
async fn migrations_have_the_results_and_errors_of_a_single_server() {
    let sharded =
        Sharded::start(&format!("{TABLES}; select synapsedb.distribute('item', 'k')")).await;
    let (cluster, session) = (&sharded.cluster, sharded.session().await);
    let single = crate::cluster(1).await;
    let plain = single.node(1).session().await;
    retry(&plain, TABLES).await;
    distribute(cluster, &[("item", "k"), ("part", "k"), ("lone", "k")], 2).await;
    await_owners(cluster, 3).await;
    let remote = format!(
        "select min(k) from generate_series(1, 40) k join synapsedb.shards on shard = synapsedb.shard_of(k)
        where {} <> all (replicas)",
        sharded.nodes[0]
    );
    let key = retry(&session, &remote).await.concat();
    for sql in VIOLATIONS.map(|sql| sql.replace("$K", &key)) {
        retry(&session, &sql).await;
        retry(&plain, &sql).await;
    }
    let mut mismatches = missing_refusals(&session, &REFUSALS).await;
    for entry in entries(&include_str!("migrations.sql").replace("$K", &key)) {
        let got = outcome(&session, &entry).await;
        // A single server would keep an invalid index.
        let expected = outcome(&plain, &entry.replace("concurrently", "")).await;
        if got != expected {
            mismatches.push(format!("{entry}: {got}, but expected {expected}"));
        }
    }
    mismatches.extend(missing_refusals(&session, &CHILD_REFUSALS).await);
    assert!(mismatches.is_empty(), "{mismatches:#?}");
    assert_refused(&session, "delete from lone", "violates foreign key").await;
    a_validation_blocks_the_writers_of_the_child(&sharded).await;
    a_violation_after_the_trial_never_commits(&sharded, &key).await;
    a_child_and_the_deletion_of_its_parent_conflict(&sharded, &key).await;
    an_invalid_index_cannot_be_rebuilt(&sharded).await;
    cluster.all_show("select indexrelid::regclass from pg_index where not indisvalid", &[]).await;
    command(cluster, &["schema", "diff"]).await;
    assert_stored(cluster, "item", 2).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_concurrent_index_build_warns_if_a_value_can_be_too_long() {
    let sharded =
        Sharded::start(&format!("{TABLES}; select synapsedb.distribute('item', 'k')")).await;
    distribute(&sharded.cluster, &[("item", "k")], 2).await;
    await_owners(&sharded.cluster, 3).await;
    for (index, warns) in [("(s, long)", true), ("(s, n)", false), ("using hash (long)", false)] {
        let sql = format!("create index concurrently on item {index}");
        let output = psql(&sharded.cluster.write_endpoint(), &sql);
        assert_eq!(output.contains("might not be built on all nodes"), warns, "{sql}: {output}");
        sharded.cluster.all_show("select index_name from synapsedb.pending_index", &[]).await;
    }
}

async fn missing_refusals(session: &Session, refusals: &[(&str, &str)]) -> Vec<String> {
    let mut missing = Vec::new();
    for (entry, reason) in refusals {
        let got = outcome(session, entry).await;
        if !(got.starts_with("0A000") && got.contains(reason)) {
            missing.push(format!("{entry}: {got}"));
        }
    }
    missing
}

/// The rows of an entry, or the fields of its error.
async fn outcome(session: &Session, entry: &str) -> String {
    let mut text = String::new();
    eventually("the entry does not fail with 40001", NOTICED, async || {
        let mut rows = Vec::new();
        for sql in entry.split(" ;; ") {
            match session.rows(sql).await {
                Ok(more) => rows.extend(more),
                Err(error) => {
                    retry(session, "rollback").await;
                    let it = error.as_db_error().unwrap();
                    let fields =
                        [it.detail(), it.schema(), it.table(), it.column(), it.constraint()];
                    text = format!("{} {} {fields:?}", it.code().code(), it.message());
                    return if text.starts_with("40001") { Err(text.clone()) } else { Ok(()) };
                }
            }
        }
        text = format!("{rows:?}");
        Ok(())
    })
    .await;
    text
}

async fn a_validation_blocks_the_writers_of_the_child(sharded: &Sharded) {
    let (ddl, writer) = (sharded.session().await, sharded.session().await);
    retry(
        &ddl,
        "alter table note add constraint late foreign key (other) references item not valid",
    )
    .await;
    attempt(&ddl, &["begin", "alter table note validate constraint late"]).await.unwrap();
    let write = ["begin", "set local lock_timeout = 200", "update note set other = k"];
    assert_eq!(attempt(&writer, &write).await.unwrap_err().0, "55P03");
    retry(&ddl, "commit").await;
}

async fn a_violation_after_the_trial_never_commits(sharded: &Sharded, key: &str) {
    let (ddl, writer) = (sharded.session().await, sharded.session().await);
    let write = format!("update item set s = null where k = {key}");
    attempt(&ddl, &["begin", "alter table item alter s set not null"]).await.unwrap();
    let blocked = attempt(&writer, &["begin", "set local lock_timeout = 200", &write]).await;
    assert_eq!(blocked.unwrap_err().0, "55P03");
    let write = [write.as_str()];
    let (written, _) = tokio::join!(attempt(&writer, &write), retry(&ddl, "commit"));
    assert_eq!(written.unwrap_err().0, "23502");

    // An old snapshot holds the build on the primary, which writes to the shards of other nodes meanwhile.
    let primary = sharded.cluster.node(sharded.nodes[0]);
    let reader = primary.session().await;
    retry(&reader, "begin isolation level repeatable read; select").await;
    let duplicate = format!("insert into part values ({key}, -1, 5)");
    let duplicate = ["begin", "insert into kind values (8)", &duplicate, "commit"];
    let write = async {
        let phase =
            "select phase from pg_stat_progress_create_index where datname = current_database()";
        eventually("the build waits", NOTICED, async || {
            primary.shows(phase, &["waiting for old snapshots"]).await
        })
        .await;
        for sql in &duplicate[..3] {
            retry(&writer, sql).await;
        }
        assert_eq!(run(&writer, "commit").await.unwrap_err().0, "40001");
        retry(&reader, "rollback").await;
    };
    tokio::join!(retry(&ddl, "create unique index concurrently on part (k, abs(id))"), write);
    assert_eq!(attempt(&writer, &duplicate).await.unwrap_err().0, "23505");
}

async fn an_invalid_index_cannot_be_rebuilt(sharded: &Sharded) {
    let (ddl, primary) = (sharded.session().await, sharded.cluster.node(sharded.nodes[0]));
    let reader = primary.session().await;
    retry(&reader, "begin isolation level repeatable read; select").await;
    let cancel = "select pg_cancel_backend(pid) from pg_stat_progress_create_index
        where phase = 'waiting for old snapshots'";
    tokio::join!(
        assert_refused(&ddl, "create index concurrently failed on lone (k)", "canceling statement"),
        eventually("the build is canceled", NOTICED, async || primary.shows(cancel, &["t"]).await)
    );
    retry(&reader, "rollback").await;
    for target in ["index failed", "table lone", "index concurrently failed"] {
        assert_refused(&ddl, &format!("reindex {target}"), "while it has an invalid index").await;
    }
    retry(&ddl, "create procedure rebuild() language plpgsql as 'begin reindex index failed; end'")
        .await;
    let mut accepted = Vec::new();
    for sql in [
        "begin ;; set local max_parallel_maintenance_workers = 0 ;; reindex index failed",
        "begin ;; call rebuild()",
        "begin ;; truncate lone cascade",
        "begin ;; alter table lone alter number type bigint",
        "begin ;; cluster lone using lone_pkey",
        "vacuum full lone",
        "vacuum (full)",
        "reindex schema public",
    ] {
        let result = attempt(&ddl, &Vec::from_iter(sql.split(" ;; "))).await;
        if !result.as_ref().is_err_and(|error| error.1.contains("while it has an invalid index")) {
            accepted.push(format!("{sql}: {result:?}"));
            retry(&ddl, "rollback").await;
        }
    }
    assert!(accepted.is_empty(), "{accepted:#?}");
    for sql in
        ["vacuum lone", "vacuum full part", "reindex table part", "alter table lone add extra int"]
    {
        retry(&ddl, sql).await;
    }
    retry(&ddl, "drop index failed; reindex table lone").await;
    retry(&ddl, "reindex table concurrently lone").await;
}

async fn a_child_and_the_deletion_of_its_parent_conflict(sharded: &Sharded, key: &str) {
    let sessions = [sharded.session().await, sharded.session().await];
    let writes = [
        format!("insert into note values (99, {key})"),
        format!("delete from item where k = {key}"),
    ];
    for table in ["part", "note"] {
        retry(&sessions[0], &format!("delete from {table} where k = {key}")).await;
    }
    for order in [[0, 1], [1, 0]] {
        let parent =
            format!("insert into item (k, n, s) values ({key}, 1, 'a') on conflict do nothing");
        attempt(&sessions[0], &["delete from note where id = 99", &parent]).await.unwrap();
        let [(first, write), (second, rival)] =
            order.map(|place| (&sessions[place], &writes[place]));
        attempt(first, &["begin", write]).await.unwrap();
        let commit = async { drop(run(first, "commit").await.unwrap()) };
        let result = waits_for(sharded, attempt(second, &[rival]), commit).await;
        let orphans = "select count(*) from note where k not in (select k from item)";
        assert_eq!(retry(first, orphans).await, ["0"], "{order:?}: {result:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_django_example_is_sharded_migrated_and_used_while_a_node_is_down() {
    let Some(python) = drivers::python("django, psycopg2") else {
        return crate::skip("python3-django is not installed");
    };
    let cluster = crate::cluster(3).await;
    let manage = async |arguments| manage(&python, &cluster, arguments).await;
    manage("migrate tracker 0001").await;
    let rows = "insert into tracker_tenant (name) select 'tenant ' || generate_series(1, 12);
        insert into tracker_project (tenant_id, name) select id, 'Old' from tracker_tenant;
        insert into tracker_task (tenant_id, project_id, title, minutes, is_done)
        select tenant_id, id, g, nullif(g, 2), true from tracker_project, generate_series(1, 2) g";
    retry(&cluster.write_endpoint().session().await, rows).await;
    manage("migrate tracker 0002").await;
    await_placement(&cluster, 3, 2).await;
    await_owners(&cluster, 3).await;
    manage("migrate tracker 0003").await;
    assert_eq!(manage("work").await, "48 tasks, 36 done, 372 minutes, 12 comments\n");

    let node = cluster.node(crate::failover::primary(cluster.node(1)).await as u16);
    node.kill_agent();
    node.kill_postgres();
    await_owners(&cluster, 2).await;
    manage("migrate").await;
    manage("makemigrations --check --dry-run").await;
    assert_eq!(manage("work").await, "72 tasks, 48 done, 732 minutes, 36 comments\n");
    node.start();
    await_owners(&cluster, 3).await;
    command(&cluster, &["schema", "diff"]).await;
    assert_stored(&cluster, "tracker_task", 2).await;
}

/// Runs a command of the example, and returns its output. A migration is repeated after 40001.
async fn manage(python: &Path, cluster: &Cluster, arguments: &str) -> String {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../examples/django/manage.py");
    let mut text = String::new();
    eventually("the command succeeds", 3 * NOTICED, async || {
        let mut command = Command::new(python);
        command.arg("-B").arg(&script).args(arguments.split(' '));
        let output = command.env("DATABASE_URL", cluster.write_endpoint().url()).output().unwrap();
        let errors = String::from_utf8_lossy(&output.stderr).into_owned();
        if arguments.starts_with("migrate") && errors.contains("SerializationFailure") {
            return Err(errors);
        }
        assert!(output.status.success(), "{arguments}: {errors}");
        text = String::from_utf8_lossy(&output.stdout).into_owned();
        Ok(())
    })
    .await;
    text
}
