//! Text reaches every node byte for byte in any database encoding: in rows, in DDL, and through a repair or a retry.

use synapsedb_dev::{Cluster, eventually};

use crate::bad_input::only_here;
use crate::failover::make_primary;
use crate::verify::behind_the_back;
use crate::{NOTICED, binary};

/// Each encoding with a character that converts to UTF-8 and back, followed by characters that do not.
const CASES: [(&str, &str); 3] =
    [("SQL_ASCII", "c3a9e9"), ("WIN1252", "80e2809d"), ("EUC_JP", "a2e2adf0f5a1")];

/// `v()` returns the text.
const SCHEMA: &str = "
    create table note (id text primary key, body text, list text[], doc jsonb, label name);
    create table keyless (body text);
    do $$ begin execute format('create table %1$I (%1$I text primary key default %1$L)', v()); end $$";

const ROWS: &str = "
    insert into note select v() || g, v(), array[v()], jsonb_build_object(v(), v()), v() from generate_series(1, 300) g;
    insert into keyless values (v()), (v() || 'x');
    do $$ begin execute format('insert into %I default values', v()); end $$";

const CHANGES: [&str; 7] = [
    "update note set body = repeat(v(), 5000) where id = v() || 1",
    "delete from note where id = v() || 2",
    "delete from keyless where body = v() || 'x'",
    "alter table note add initial text default v() || pg_backend_pid()",
    "alter table note add computed text default v() || random()",
    "do $$ begin execute format('create table %I (id int primary key)', repeat(v(), 10)); end $$",
    "do $$ begin execute format('drop table %I', repeat(v(), 10)); end $$",
];

const DIGEST: &str = "select (select md5(string_agg(n::text, '' order by id)) from note n),
    (select md5(string_agg(body, '')) from keyless),
    md5(query_to_xml(format('select md5(%1$I) from %1$I', v()), true, true, '')::text),
    (select count(*) from synapsedb.quarantine), (select count(*) from pg_tables where schemaname = 'public')";

#[tokio::test(flavor = "multi_thread")]
async fn text_is_replicated_and_repaired_byte_for_byte() {
    let mut cluster = binary().cluster(3).await;
    make_primary(&cluster, 1).await;
    for (encoding, bytes) in CASES {
        let name = encoding.to_lowercase();
        let create =
            format!("create database {name} template template0 locale 'C' encoding '{encoding}'");
        cluster.write_endpoint().sql(&create).await;
        cluster.use_database(&name);
        let function = format!(
            "create function v() returns text stable return convert_from('\\x{bytes}', '{encoding}')"
        );
        for sql in [function.as_str(), SCHEMA, ROWS].into_iter().chain(CHANGES) {
            cluster.write_endpoint().sql(sql).await;
        }
        let session = cluster.write_endpoint().session().await;
        session.rows("set synapsedb.commit_scope = 'majority'").await.unwrap();
        session.rows("insert into note values (v(), v() || 'global')").await.unwrap();
        cluster.all_show_as(1, DIGEST).await;
        repair(&cluster, &name).await;
        retry(&cluster, &name).await;
    }
}

async fn repair(cluster: &Cluster, database: &str) {
    let damage = "set search_path = public; delete from note where id = v() || 3;
        update note set body = 'other' where id = v() || 4";
    behind_the_back(cluster.node(2)).await.rows(damage).await.unwrap();
    cluster.command(&[
        "verify",
        "note",
        "--database",
        database,
        "--repair",
        "--from",
        "1",
        "--yes",
    ]);
    cluster.all_show_as(1, DIGEST).await;
    cluster.all_show("select count(*) from note where body = v()", &["298"]).await;
}

async fn retry(cluster: &Cluster, database: &str) {
    let replica = cluster.node(2);
    only_here(replica, "alter table public.note add constraint closed check (false) not valid")
        .await;
    cluster.node(1).sql("insert into note values (v() || 'retried', v())").await;
    eventually("the row is quarantined", NOTICED, async || {
        replica.shows("select count(*) from synapsedb.quarantine", &["1"]).await
    })
    .await;
    only_here(replica, "alter table public.note drop constraint closed").await;
    cluster.command(&["repl", "retry", "--all", "--database", database]);
    cluster.all_show("select body = v() from note where id = v() || 'retried'", &["t"]).await;
}
