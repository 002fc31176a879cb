//! Large objects replicate with their transactions, and keep their OIDs, owners and privileges.

use std::path::Path;
use std::process::Command;

use synapsedb_dev::{Cluster, Node, eventually};

use crate::failover::{make_primary, pause, says};
use crate::not_replicated::psql;
use crate::orphans::bank::{Bank, deposit};
use crate::{NOTICED, binary, cluster, drivers, repl, skip};

const CONTENTS: &str = include_str!("large_objects/contents.sql");
const TEXTS: &str = "select oid, encode(lo_get(oid), 'escape') from pg_largeobject_metadata where oid < 100 order by 1";

/// Waits until all nodes have the objects that `origin` has now.
async fn assert_replicated(cluster: &Cluster, origin: &Node) {
    let expected = origin.agent_server().rows(CONTENTS).await;
    let expected: Vec<_> = expected.iter().map(String::as_str).collect();
    for node in cluster.nodes() {
        let shows = async || node.agent_server().shows(CONTENTS, &expected).await;
        eventually("the node has the same large objects", NOTICED, shows).await;
        assert_eq!(node.rows("select reason from synapsedb.quarantine").await, [""; 0]);
    }
}

async fn functions_and_commands_replicate(cluster: &Cluster) {
    make_primary(cluster, 1).await;
    let (first, endpoint) = (cluster.node(1), cluster.write_endpoint());
    first.sql(include_str!("large_objects/random.sql")).await;
    assert_replicated(cluster, first).await;
    let (admin, mut owner) = (first.agent_server(), first.server().clone());
    admin.sql("create role \"Lob owner\" login password 'synapsedb'; create role heir; create role reader").await;
    "Lob owner".clone_into(&mut owner.user);
    owner.sql("select lo_from_bytea(n, 'private') from generate_series(1001, 1004) n").await;
    owner.sql("grant all on large object 1001, 1002 to reader with grant option").await;
    assert_replicated(cluster, first).await;
    for denied in
        ["lo_get(1001)", "lo_put(1001, 0, 'x')", "lo_unlink(1001)", "lo_import('PG_VERSION')"]
    {
        assert_eq!(cluster.node(2).server().sqlstate(&format!("select {denied}")).await, "42501");
    }
    for statement in [
        "set role reader; grant select on large object 1001 to public",
        "comment on large object 1001 is 'it''s'; alter large object 1002 owner to heir",
        "revoke all on large object 1003 from \"Lob owner\"",
        "alter role reader rename to renamed",
        "reassign owned by heir to renamed",
        "reassign owned by \"Lob owner\" to heir; drop owned by \"Lob owner\"",
        "drop owned by heir",
        "grant execute on function lo_import(text) to renamed; set role renamed; select lo_import('PG_VERSION')",
    ] {
        admin.sql(statement).await;
        assert_replicated(cluster, first).await;
    }

    endpoint
        .sql("create extension lo; create table scan (id serial primary key, body bytea)")
        .await;
    let last = "insert into scan (body) values ('a'), ('b'); do 'begin perform lo_create(0); end'; select lastval()";
    assert_eq!(endpoint.value(last).await, endpoint.value("select max(id) from scan").await);
    endpoint.sql("alter table scan alter body type lo using lo_from_bytea(0, body)").await;
    endpoint
        .sql("create trigger t before delete on scan for each row execute function lo_manage(body)")
        .await;
    endpoint.sql("delete from scan where lo_get(body) = 'a'").await;
    cluster.all_show("select encode(lo_get(body), 'escape') from scan", &["b"]).await;
    assert_replicated(cluster, first).await;

    invisible_objects_cannot_be_changed(first).await;
    let session = endpoint.session().await;
    for statement in [
        "set synapsedb.commit_scope = 'all'",
        "select lo_from_bytea(2001, 'global')",
        "reset synapsedb.commit_scope",
        "begin",
        "select lo_put(2001, 5000, 'prepared')",
        "prepare transaction 'lob'",
        "commit prepared 'lob'",
    ] {
        session.rows(statement).await.unwrap();
    }
    assert_replicated(cluster, first).await;
    let origin = "select roname from synapsedb.large_object, pg_xact_commit_timestamp_origin(xmin)
        join pg_replication_origin using (roident) where loid = 2001";
    assert_eq!(admin.value(origin).await, "synapsedb_global");
    cluster.command(&["verify"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn objects_replicate_for_libpq_jdbc_dumps_and_new_nodes() {
    let mut cluster = cluster(3).await;
    functions_and_commands_replicate(&cluster).await;
    let (endpoint, directory) = (cluster.write_endpoint(), tempfile::tempdir().unwrap());
    let [source, copy] = ["source", "copy"].map(|name| directory.path().join(name));
    std::fs::write(&source, (0..250_000_u32).flat_map(u32::to_le_bytes).collect::<Vec<_>>())
        .unwrap();
    let imported = psql(&endpoint, &format!("\\lo_import {} 'a comment'", source.display()));
    let object = imported.trim().strip_prefix("lo_import ").unwrap();
    make_primary(&cluster, 2).await;
    psql(&endpoint, &format!("\\lo_export {object} {}", copy.display()));
    assert!(std::fs::read(source).unwrap() == std::fs::read(copy).unwrap());

    let driver = Path::new("/usr/share/java/postgresql.jar");
    if driver.is_file() && Command::new("javac").arg("-version").output().is_ok() {
        let mut java = Command::new("java");
        java.arg("-cp").arg(driver).arg(drivers::script("LargeObjects.java")).arg(binary().path());
        java.args(["switchover", "--to", "3", "--data"]).arg(cluster.data());
        drivers::run(&endpoint, java, &["0", "true"]).await;
        cluster
            .all_show("select encode(lo_get(body), 'escape') from attachment", &["changed"])
            .await;
    } else {
        skip("libpostgresql-jdbc-java or a JDK is not installed");
    }

    let dump = Command::new("pg_dump").arg(cluster.node(2).agent_server().url()).output().unwrap();
    let dump = String::from_utf8(dump.stdout).unwrap();
    assert!(dump.contains(&format!("COMMENT ON LARGE OBJECT {object} ")));
    assert!(!dump.contains("synapsedb.") && !dump.contains("synapsedb_lo"));

    let joined = cluster.join(Some(2));
    cluster.wait_ready().await;
    cluster.node(joined).sql(&format!("select lo_put({object}, 9, 'new'), lo_create(0)")).await;
    assert_replicated(&cluster, cluster.node(joined)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn objects_replicate_on_postgresql_18() {
    let Some(cluster) = crate::cluster_on_18(2, |_| {}).await else { return };
    cluster.node(1).sql("alter default privileges grant select on large objects to public").await;
    functions_and_commands_replicate(&cluster).await;
    assert_eq!(
        cluster.node(2).value("select node from synapsedb.activity where query ~ 'itself'").await,
        "2"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn orphans_are_replayed_or_reverted_with_their_objects() {
    let bank = Bank::start(3, |_| {}).await;
    bank.node(1).sql("select lo_from_bytea(n, 'old') from generate_series(1, 4) n").await;
    assert_replicated(&bank, bank.node(1)).await;
    let replayed = "select lo_put(1, 0, 'replayed'), lo_unlink(2), lo_from_bytea(5, 'new')";
    // The new primary writes to a different page of object 3.
    let discarded =
        format!("select lo_put(3, 9000, 'x'), lo_unlink(4), lo_create(6); {}", deposit(1, 1, 5));
    let old = bank.orphan(&[replayed, &discarded]).await;
    let new = bank.replace(&old).await;
    bank.endpoint(new).sql("select lo_put(3, 0, 'later')").await;
    bank.restart(&old, &["replayed", "discarded"]).await;
    bank.assert_rows(TEXTS, &["1|replayed", "3|later", "4|old", "5|new"]).await;
    bank.assert_books("100 100 100 100", "").await;
    assert_replicated(&bank, new).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn existing_objects_are_adopted_and_differences_are_reported() {
    let cluster = cluster(3).await;
    pause(&cluster).await;
    let [one, two, three] = [1, 2, 3].map(|number| cluster.node(number));
    one.sql("create table draft (body oid default lo_from_bytea(0, 'draft')); select lo_from_bytea(1, 'all')").await;
    cluster.command(&["large-objects", "disable", "--yes"]);
    cluster
        .all_show(
            "select oid, prosrc from pg_proc where proname ~ '^(synapsedb_)?lowrite'",
            &["955|be_lowrite"],
        )
        .await;
    let session = one.session().await;
    session.rows("prepare add as insert into draft default values; execute add").await.unwrap();
    one.sql("select lo_from_bytea(2, repeat('one', 2000)::bytea)").await;
    two.sql("select lo_from_bytea(2, 'two'), lo_from_bytea(3, 'only two')").await;
    assert!(psql(two.server(), "comment on large object 3 is 'mine'").contains("not replicated"));
    eventually("the metric counts the objects", NOTICED, async || {
        let count = two.metric("synapsedb_replication_large_objects", "").await;
        if count == 3.0 { Ok(()) } else { Err(count.to_string()) }
    })
    .await;
    assert!(two.log().contains("Run `synapsedb large-objects enable`"));
    assert_eq!(repl::run(&cluster, &["verify"], &[]).0, 4);
    let clash = "large object 2 of node 2 replaces a different object on node 1";
    says(&cluster, &["large-objects", "enable", "--from", "2"], clash).await;
    assert_eq!(one.value("select length(lo_get(2))").await, "6000");
    cluster.command(&["large-objects", "enable", "--from", "2", "--yes"]);
    assert_eq!(three.rows(TEXTS).await, ["1|all", "2|two", "3|only two"]);
    session.rows("execute add").await.unwrap();
    cluster.all_show("select encode(lo_get(body), 'escape') from draft", &["draft"; 2]).await;
    assert_replicated(&cluster, one).await;

    let pages =
        "select lo_from_bytea(n, repeat('page', 5000)::bytea) from generate_series(201, 220) n";
    one.sql(pages).await;
    assert_replicated(&cluster, one).await;

    // Concurrent creations and replacements are not mixed, and a write does not restore a removed object.
    one.pause_decoding().await;
    two.pause_decoding().await;
    for node in [one, two] {
        node.sql("select lo_unlink(n) from generate_series(201, 220) n").await;
    }
    let write = "select lo_from_bytea(4, $), lo_truncate(lo_open(2, 131072), 0), lo_put(2, 0, $)";
    one.sql(&format!("{}, lo_unlink(3)", write.replace('$', "repeat('long', 2000)::bytea"))).await;
    two.sql(&format!("{}, lo_put(3, 0, 'x')", write.replace('$', "'short'"))).await;
    one.resume_decoding().await;
    two.resume_decoding().await;
    cluster.all_show(TEXTS, &["1|all", "2|short", "4|short"]).await;
    says(&cluster, &["conflicts", "ls"], "synapsedb.large_object ").await;
    let unlinked_twice =
        "select count(*) from synapsedb.conflict where (key ->> 'loid')::oid > 200";
    assert_eq!(one.value(unlinked_twice).await, "0");

    for damage in [
        "update pg_largeobject set data = 'bad' where loid = 1",
        "delete from pg_largeobject_metadata",
    ] {
        cluster.command(&["verify"]);
        three.agent_server().sql(damage).await;
        assert_eq!(repl::run(&cluster, &["verify"], &[]).0, 4, "{damage}");
        cluster.command(&["verify", "--repair", "--from", "1", "--yes"]);
        assert_replicated(&cluster, one).await;
    }
    three.stop();
    says(&cluster, &["large-objects", "disable", "--yes"], "nothing was changed").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn additional_databases_replicate_large_objects_list_activity_and_reset_unlogged_tables() {
    let cluster = cluster(2).await;
    make_primary(&cluster, 1).await;
    let endpoint = cluster.write_endpoint();
    endpoint.sql("create database model").await;
    let model = "select lo_from_bytea(1, 'model'); create unlogged table cart (id int)";
    endpoint.in_database("model").sql(model).await;
    endpoint.sql("create database shop template model").await;
    let [one, two] = [1, 2].map(|number| cluster.node(number).agent_server().in_database("shop"));
    one.sql("create role clerk; set role clerk; select lo_from_bytea(2, 'shop')").await;
    eventually("the objects arrive", NOTICED, async || {
        two.shows(TEXTS, &["1|model", "2|shop"]).await
    })
    .await;
    two.sql("insert into cart values (1)").await;
    two.in_database("model").sql("insert into cart values (1)").await;
    two.in_database("synapsedb").sql("alter database shop allow_connections false").await;
    make_primary(&cluster, 2).await;
    endpoint.sql("alter database shop allow_connections true").await;
    assert_eq!(endpoint.in_database("model").value("select count(*) from cart").await, "0");
    let shop = endpoint.in_database("shop");
    assert_eq!(shop.value("select count(*) from cart").await, "0");
    assert_eq!(
        shop.value("select datname from synapsedb.activity where query ~ 'itself'").await,
        "shop"
    );
    cluster.command(&["large-objects", "enable", "--from", "1", "--database", "shop"]);
    cluster.command(&["verify", "--database", "shop"]);
}

/// The built-in functions can change an object that the snapshot does not show.
async fn invisible_objects_cannot_be_changed(node: &Node) {
    for change in ["lo_put($, 0, 'x')", "lo_unlink($)"] {
        let session = node.session().await;
        session.rows("begin isolation level repeatable read; select").await.unwrap();
        let object = node.value("select lo_create(0)").await;
        let error =
            session.rows(&format!("select {}", change.replace('$', &object))).await.unwrap_err();
        assert_eq!(error.code().unwrap().code(), "40001");
    }
}
