//! Schema drift: differences between the nodes' schemas are reported, and a warning clears once its cause is removed.

use serde_json::{Value, json};
use synapsedb_dev::{Cluster, HttpPort, Node, eventually};

use crate::bad_input::{only_here, retry_all};
use crate::failover::says;
use crate::repl::run;
use crate::{NOTICED, cluster};

const OBJECTS: &str = "
    create type mood as enum ('sad', 'glad');
    create domain positive as int check (value > 0);
    create sequence tickets;
    create table item (id serial primary key, name varchar(9) check (name in ('a', 'b')), size int default 1);
    create index item_size on item (size);
    create view big as select id from item where size > 9;
    create function touch() returns trigger language plpgsql as 'begin return new; end';
    create trigger touch before update on item for each row execute function touch();
    create policy own on item using (size > 0);
    create table log (at int primary key) partition by range (at);
    create table log_1 partition of log for values from (0) to (10);
    insert into item (name) values ('a'), ('a')";

/// Each case has a change on one node, the affected object and property, and the statement that reverts the change.
const CHANGES: [[&str; 4]; 13] = [
    ["alter table item add w int", "table public.item", "column w", "alter table item drop w"],
    [
        "alter table item alter size set default 2",
        "table public.item",
        "column size default",
        "alter table item alter size set default 1",
    ],
    [
        "alter table item add constraint small check (size < 99)",
        "table public.item",
        "constraint small",
        "alter table item drop constraint small",
    ],
    [
        "alter table item disable trigger touch",
        "table public.item",
        "trigger touch state",
        "alter table item enable trigger touch",
    ],
    [
        "alter policy own on item using (true)",
        "table public.item",
        "policy own",
        "alter policy own on item using (size > 0)",
    ],
    [
        "grant select on item to public",
        "table public.item",
        "privileges",
        "revoke select on item from public",
    ],
    [
        "drop index item_size",
        "index public.item_size",
        "definition",
        "create index item_size on item (size)",
    ],
    [
        "create or replace view big as select id from item",
        "view public.big",
        "definition",
        "create or replace view big as select id from item where size > 9",
    ],
    [
        "alter function touch stable",
        "function public.touch()",
        "definition",
        "alter function touch volatile",
    ],
    [
        "alter type mood rename value 'sad' to 'mad'",
        "type public.mood",
        "definition",
        "alter type mood rename value 'mad' to 'sad'",
    ],
    [
        "alter domain positive set not null",
        "type public.positive",
        "definition",
        "alter domain positive drop not null",
    ],
    [
        "alter sequence tickets cache 5",
        "sequence public.tickets",
        "definition",
        "alter sequence tickets cache 1",
    ],
    [
        "alter table log detach partition log_1",
        "table public.log_1",
        "partition bound",
        "alter table log attach partition log_1 for values from (0) to (10)",
    ],
];

/// Runs `schema diff` until it has compared all nodes, and returns its exit status and result.
async fn diff(cluster: &Cluster) -> (i32, Value) {
    let mut result = (0, Value::Null);
    eventually("all schemas are compared", NOTICED, async || {
        let (code, text, error) = run(cluster, &["schema", "diff"], &["--json"]);
        let body: Value = serde_json::from_str(&text).map_err(|_| error)?;
        if code == 1 || body["skipped"] != json!({}) {
            return Err(text);
        }
        result = (code, body);
        Ok(())
    })
    .await;
    result
}

async fn assert_equal(cluster: &Cluster) {
    let (code, body) = diff(cluster).await;
    assert_eq!((code, &body["verdict"]), (0, &json!("equal")), "{body:#}");
}

async fn quarantines(node: &Node, expected: &[&str]) {
    let sql = "select kind, sqlstate from synapsedb.quarantine order by id";
    let what = format!("node {} has quarantined {expected:?}", node.number());
    eventually(&what, NOTICED, async || node.shows(sql, expected).await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn differences_are_reported_until_they_are_repaired() {
    let cluster = cluster(3).await;
    let (first, third) = (cluster.node(1), cluster.node(3));
    first.sql(OBJECTS).await;
    cluster.all_show("select count(*) from item", &["2"]).await;
    legitimate_differences_are_ignored(&cluster).await;

    only_here(third, &CHANGES.map(|change| change[0]).join("; ")).await;
    // Only this statement is replicated. It starts a comparison.
    first.sql("create table unrelated (id int primary key)").await;
    says(&cluster, &["status"], "node 3: the schema differs from that of other nodes in").await;
    says(&cluster, &["status"], "index public.item_size").await;
    assert_ne!(run(&cluster, &["status"], &[]).0, 0);
    let (code, body) = diff(&cluster).await;
    assert_eq!(code, 4, "{body:#}");
    for [change, object, property, _] in CHANGES {
        let mut differences = body["differences"].as_array().unwrap().iter();
        let found = differences.find(|found| found["object"] == object);
        let found = found.unwrap_or_else(|| panic!("{change}: {body:#}"));
        assert!(found["properties"][property].is_object(), "{change}: {found:#}");
        assert_eq!((&found["majority"], &found["deviating"]), (&json!([1, 2]), &json!([3])));
    }
    let metric = "synapsedb_schema_differing_objects";
    assert!(third.metric(metric, "").await >= 8.0);
    says(&cluster, &["schema", "diff"], "column size default\n    nodes 1, 2: 1\n    node 3: 2")
        .await;
    says(&cluster, &["schema", "diff"], "`synapsedb node reseed 3`").await;

    only_here(third, &CHANGES.map(|change| change[3]).join("; ")).await;
    says(&cluster, &["status"], "HEALTHY").await;
    assert_eq!(third.metric(metric, "").await, 0.0);
    warnings_end_when_their_table_is_dropped(&cluster).await;
}

async fn legitimate_differences_are_ignored(cluster: &Cluster) {
    let (first, second) = (cluster.node(1), cluster.node(2));
    let temporary = second.session().await;
    temporary.rows("create temp table scratch (i int); select nextval('tickets')").await.unwrap();
    let invalid = "create unique index concurrently item_name on item (name)";
    first.server().try_rows(invalid).await.unwrap_err();
    first.sql("create table ordered (a int, b int, id int primary key)").await;
    cluster.all_show("select count(*) from ordered", &["0"]).await;
    only_here(second, "alter table ordered drop a; alter table ordered add a int").await;
    assert_equal(cluster).await;

    // Node 2 cannot apply the row, nor the DDL after it. This lock does not block the catalog scan.
    temporary.rows("begin; lock table ordered in share mode").await.unwrap();
    first.sql("insert into ordered values (1, 1, 1)").await;
    first.sql("create view late as select 1 as one").await;
    let (code, text, error) = run(cluster, &["schema", "diff"], &[]);
    assert_eq!(code, 1, "{text}{error}");
    temporary.rows("rollback").await.unwrap();
    assert_equal(cluster).await;
    for node in cluster.nodes() {
        assert!(!node.log().contains("the schema differs"), "{}", node.log_tail());
    }
    only_here(first, "drop index item_name").await;
    assert!(first.http(HttpPort::Raft, "/openapi.json").await["paths"]["/schema/diff"].is_object());
}

async fn warnings_end_when_their_table_is_dropped(cluster: &Cluster) {
    let (first, second) = (cluster.node(1), cluster.node(2));
    first.sql("create table doomed (id int primary key); create table kept (like doomed)").await;
    cluster.all_show("select count(*) from kept", &["0"]).await;
    only_here(second, "alter table doomed add check (id > 0); alter table kept add check (id > 0)")
        .await;
    first.sql("insert into doomed values (-1); insert into kept values (-1)").await;
    quarantines(second, &["insert|23514", "insert|23514"]).await;
    eventually("the rows differ", NOTICED, async || match run(cluster, &["verify"], &["doomed"]) {
        (4, ..) => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
    says(cluster, &["status"], "public.doomed differed").await;

    // A new table of the same name inherits no warnings. The row of a renamed table is still missing.
    first
        .sql("drop table doomed; create table doomed (id int); alter table kept rename to renamed")
        .await;
    eventually("only the dropped table's row is discarded", NOTICED, async || {
        second.shows("select table_name from synapsedb.quarantine", &["kept"]).await
    })
    .await;
    let logged =
        "select table_name, remote_row ->> 'id' from synapsedb.conflict where type = 'obsolete'";
    assert_eq!(second.rows(logged).await, ["doomed|-1"]);
    first.sql("drop table renamed").await;
    says(cluster, &["status"], "HEALTHY").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn conflicting_ddl_without_a_majority_is_quarantined_and_reported() {
    let cluster = cluster(2).await;
    let (first, second) = (cluster.node(1), cluster.node(2));
    let same = "create table same (id serial primary key, v int); create index same_v on same (v);
        alter table same add w text; create function same() returns int return 1";
    // Without agents there is no majority, and neither node learns of the other's DDL.
    first.kill_agent();
    second.kill_agent();
    for node in [first, second] {
        node.sql(same).await;
    }
    first
        .sql(
            "create table if not exists note (id int primary key, v text); insert into note values (1, '7');
             create index note_v on note (v); insert into same values (1)",
        )
        .await;
    first.sql("create table copied as select 1 as id").await;
    second.sql("create table note (id int primary key, v int)").await;
    second.sql("create table copied (id bigint)").await;
    cluster.start().await;

    let held = ["ddl|42P07", "insert|55000", "ddl|55000", "insert|55000", "ddl|42P07"];
    quarantines(second, &held).await;
    quarantines(first, &["ddl|42P07", "ddl|42P07"]).await;
    cluster.all_show("select id from same", &["1"]).await;
    for node in [1, 2] {
        let warning = format!("node {node}: the schema differs from that of other nodes in");
        says(&cluster, &["status"], &warning).await;
    }
    let (code, body) = diff(&cluster).await;
    let objects = body["differences"].as_array().unwrap().iter().map(|found| &found["object"]);
    let expected = ["index public.note_v", "table public.copied", "table public.note"];
    assert!(code == 4 && objects.eq(&expected.map(Value::from)), "{body:#}");
    let column = &body["differences"][2]["properties"]["column v"];
    assert_eq!(column, &json!({"1": "text", "2": "integer"}));

    // Neither the stream nor a retry writes the rows into the wrong tables.
    run(&cluster, &["repl", "retry"], &["--all"]);
    quarantines(second, &held).await;
    assert!(second.rows("select id from note union select id from copied").await.is_empty());

    // Node 1's tables win. Its quarantined statements then have nothing left to do.
    only_here(second, "drop table note, copied").await;
    let statements = "select id from synapsedb.quarantine where sqlstate = '42P07' order by id";
    for id in second.rows(statements).await {
        cluster.command(&["repl", "retry", &format!("2/{id}")]);
    }
    let index = second.value("select id from synapsedb.quarantine where kind = 'ddl'").await;
    cluster.command(&["repl", "retry", &format!("2/{index}")]);
    retry_all(&cluster, second).await;
    assert_equal(&cluster).await;
    says(&cluster, &["status"], "HEALTHY").await;
    cluster.assert_equal_rows().await;
}
