//! Imports from PostgreSQL 12, 15 and 18: what the checks report, and generated schemas without a superuser.

use std::path::{Path, PathBuf};

use synapsedb_dev::client::{Server, Session};
use synapsedb_dev::differential::generator::{Grammar, Storage, generate};
use synapsedb_dev::differential::{Expectation, Reference, Step};
use synapsedb_dev::postgres::{Postgres, major_version, programs};
use synapsedb_dev::{Cluster, eventually};

use super::{CUTOVER, PASSWORD, REMAINS};
use crate::{NOTICED, cluster_on_18, failover, failure, postgresql_18, skip};

const SETTINGS: &str = "wal_level = logical\nfsync = off\njit = off\ntimezone = 'Asia/Tokyo'";

#[tokio::test(flavor = "multi_thread")]
async fn checks_report_what_would_be_lost_and_the_source_stays_writable() {
    let Some(cluster) = cluster_on_18(1, |_| {}).await else { return };
    let postgres =
        Postgres::start("source", &postgresql_18().unwrap(), SETTINGS, PASSWORD).await.unwrap();
    postgres
        .server()
        .sql("create database shop template template0 locale_provider icu icu_locale 'en-US'")
        .await;
    let source = postgres.server().in_database("shop");
    source.sql(include_str!("obstacles.sql")).await;
    let check = |server: &Server, expected: &[&str]| {
        let report = failure(&cluster, &["import", "--check", "--from", &server.url()]);
        let missing: Vec<_> = expected.iter().filter(|part| !report.contains(**part)).collect();
        assert!(missing.is_empty(), "{missing:?}: {report}");
        report
    };
    let reader = Server { user: "reader".into(), password: "secret".into(), ..source.clone() };
    check(&reader, &["needs REPLICATION", "own these tables", "large object 7, public.counter"]);
    let expected = [
        "as their replica identity: public.item",
        "public.word (function helper(text) does not exist)",
        "roles in the cluster: legacy",
        "TimeZone = 'Asia/Tokyo'",
        "publication feed",
        "REVOKE TEMPORARY",
    ];
    let report = check(&source, &expected);
    source.sql("alter table item replica identity default; alter function is_valid set search_path = public").await;
    check(&source, &["CREATE TABLE public.hashed: cannot replicate", "Nothing was changed"]);
    cluster
        .all_show("select count(to_regrole('legacy')) + count(to_regtype('mood'))", &["0"])
        .await;
    source.sql("drop table hashed").await;
    let expected = [
        "drop them: check same_day of public.visit, index public.daily of public.visit.",
        "other results: column computed of public.visit.",
        "write to tables: audit.",
        "OWNER TO: reader.",
        "lacks: parameter app.key.",
    ];
    check(&mutable_source(&postgres).await, &expected);

    let advice = report.lines().find_map(|line| line.split_once("CREATE DATABASE name")).unwrap().1;
    cluster
        .write_endpoint()
        .sql(&format!("create database shop {}", advice.trim_end_matches('.')))
        .await;
    let started = cluster.command(&["import", "--database", "shop", "--from", &source.url()]);
    assert!(!started.contains("collation"), "{started}");
    let refused = failure(&cluster, &CUTOVER);
    assert!(refused.contains("MD5 password or none: legacy"), "{refused}");
    cluster.node(1).agent_server().sql("alter role legacy password 'secret'").await;
    let legacy = Server {
        user: "legacy".into(),
        password: "secret".into(),
        ..cluster.write_endpoint().in_database("shop")
    };
    eventually("the role logs in", NOTICED, async || {
        legacy.shows("table word order by 1", &["a", "B", "c"]).await
    })
    .await;

    source.sql("alter table item replica identity full").await;
    eventually("the import gives way", NOTICED, async || source.shows(REMAINS, &["feed"]).await)
        .await;
    source.sql("update item set net = 3").await;
    assert!(failure(&cluster, &["import", "status"]).contains("would make updates fail"));
}

#[tokio::test(flavor = "multi_thread")]
async fn generated_schemas_are_imported_without_a_superuser_despite_timeouts() {
    let Some(cluster) = cluster_on_18(2, failover::tolerate_silence).await else { return };
    failover::make_primary(&cluster, 1).await;
    let mut sources = vec![postgresql_18().unwrap(), programs(None).unwrap()];
    match std::env::var_os("SYNAPSEDB_TEST_POSTGRES_12")
        .map(PathBuf::from)
        .or(programs(Some(12)).ok())
    {
        Some(oldest) => sources.push(oldest),
        None => skip("PostgreSQL 12 is not installed"),
    }
    let first = std::env::var("SYNAPSEDB_TEST_SEED").map_or(1, |seed| seed.parse().unwrap());
    let mut grammar = Grammar::built_in(Storage::Replicated).unwrap();
    let reference = Reference::start(&sources[1]).await.unwrap();
    let mut seeds = first..first + 20;
    for bin_dir in &sources {
        if major_version(bin_dir).unwrap() == 12 {
            // PostgreSQL 12 has no multiranges, and its build may lack ICU and XML.
            for name in ["nummultirange", "caseless", "xml"] {
                grammar.omit(name).unwrap();
            }
        }
        loop {
            let seed = seeds.next().expect("no scenario leaves tables to import");
            let scenario = generate(&grammar, &reference, seed).await.unwrap();
            if import_scenario(&cluster, bin_dir, &format!("seed_{seed}"), &scenario).await {
                break;
            }
        }
    }
    crate::sharding::faults::command(&cluster, &["verify"]).await;
}

/// Returns false, without an import, if the scenario leaves fewer than two tables.
async fn import_scenario(
    cluster: &Cluster,
    bin_dir: &Path,
    schema: &str,
    scenario: &[Expectation],
) -> bool {
    let postgres = Postgres::start("source", bin_dir, SETTINGS, PASSWORD).await.unwrap();
    let admin = postgres.server().session().await;
    admin.rows(&include_str!("generated_source.sql").replace(":schema", schema)).await.unwrap();
    let owner =
        Server { user: schema.into(), password: "secret".into(), ..postgres.server().clone() };
    let application = owner.session().await;
    // An older server rejects some statements.
    let replay = async |steps: Vec<&Expectation>| {
        for expectation in steps {
            if let Step::Sql(sql) = &expectation.step {
                _ = application.rows(&sql.replace(":schema", schema)).await;
            }
        }
    };
    replay(scenario.iter().collect()).await;
    application
        .rows(&include_str!("meet_requirements.sql").replace(":schema", schema))
        .await
        .unwrap();
    create_altered_table(&application, schema).await;
    let tables = format!(
        "select format('%I.%I', schemaname, tablename) from pg_tables where schemaname = '{schema}'"
    );
    let tables = admin.rows(&tables).await.unwrap();
    if tables.len() < 2 {
        return false;
    }
    let blocker = postgres.server().session().await;
    let blocker = tokio::spawn(async move { blocker.rows(include_str!("delay_slot.sql")).await });
    // The sessions of the test are already open, and keep their settings.
    admin.rows(&include_str!("timeouts.sql").replace(":schema", schema)).await.unwrap();
    let started = cluster.command(&["import", "--from", &owner.url()]);
    assert!(started.contains("no password that the import can read"), "{started}");
    blocker.await.unwrap().unwrap();
    // The inserts refill the tables that the other statements have emptied.
    for prefix in ["dml.", "dml.insert"] {
        let matches =
            |one: &&Expectation| one.kind.as_ref().is_some_and(|kind| kind.starts_with(prefix));
        replay(scenario.iter().rev().filter(matches).take(150).collect()).await;
    }
    let target = cluster.node(1).agent_server();
    target.sql("alter role postgres login").await;
    let refused = failure(cluster, &CUTOVER);
    assert!(refused.contains("or none: postgres"), "{refused}");
    target.sql("alter role postgres nologin").await;
    // The cutover compares the rows.
    let cutover = cluster.command(&CUTOVER);
    for table in tables {
        let count = format!("select count(*) from {table}");
        assert_eq!(target.rows(&count).await, admin.rows(&count).await.unwrap(), "{table}");
    }
    assert_column_option(&target, schema).await;
    assert!(!cutover.contains("Verified 0 rows"), "{started}{cutover}");
    let log = postgres.log();
    assert_eq!(
        log.lines().find(|line| line.contains(" due to ") && line.ends_with("timeout")),
        None
    );
    assert_eq!(admin.rows(REMAINS).await.unwrap(), [""; 0]);
    true
}

/// A database whose stored values cannot be recomputed.
async fn mutable_source(postgres: &Postgres) -> Server {
    postgres.server().sql("create database visits owner reader").await;
    let visits = postgres.server().in_database("visits");
    visits.sql(include_str!("mutable.sql")).await;
    visits
}

async fn create_altered_table(application: &Session, schema: &str) {
    // Some builds store an internal option with each column, next to the user's options.
    let altered = format!(
        "create table {schema}_library.altered (id int primary key, v int);
        alter table {schema}_library.altered alter id type bigint, alter v type text, alter v set (n_distinct = 5)"
    );
    application.rows(&altered).await.unwrap();
}

async fn assert_column_option(target: &Server, schema: &str) {
    let options = format!(
        "select attname from pg_attribute
        where attrelid = '{schema}_library.altered'::regclass and 'n_distinct=5' = any (attoptions)"
    );
    assert_eq!(target.rows(&options).await, ["v"]);
}
