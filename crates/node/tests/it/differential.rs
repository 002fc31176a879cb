//! Generated SQL with fixed seeds, compared between the nodes and with a plain server. `cargo dev differential` runs
//! more seeds. Each paragraph of `differential.sql` is a regression test.

use std::path::Path;

use synapsedb_dev::differential::clients::concurrent::{self, Anomaly, Workload};
use synapsedb_dev::differential::generator::{Grammar, Storage};
use synapsedb_dev::differential::{Campaign, Deployment, Harness, Script, Symptom, clients};
use synapsedb_dev::postgres::programs;

use crate::{NOTICED, binary};

const STATEMENTS: usize = 2_000;

#[tokio::test(flavor = "multi_thread")]
async fn generated_statements_match_a_plain_server() {
    let mut harness = run_seeds(&programs(None).unwrap(), 1).await;

    // The test must notice differences. These exist by design.
    let port = "current_setting('port')";
    let unlogged = "create unlogged table t (n int);\ninsert into t values (1);\n";
    let view =
        "set synapsedb.send_view_rows = off;\ncreate materialized view v as select random();\n";
    let cases = [
        (format!("select {port};\n"), Symptom::Results),
        (unlogged.to_owned(), Symptom::Rows),
        (view.to_owned(), Symptom::Rows),
    ];
    for (cause, symptom) in cases {
        let script = Script::parse(&format!("create table u ();\n{cause}drop table u;"));
        let failure = harness.replay(&script).await.unwrap().unwrap();
        assert_eq!(failure.symptom, symptom, "{failure}");
        let (shrunk, _) = harness.shrink(script, failure, NOTICED).await.unwrap();
        assert_eq!(shrunk.to_string(), cause);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn generated_statements_match_a_plain_server_on_postgresql_18() {
    let Some(bin_dir) = crate::postgresql_18() else { return };
    run_seeds(&bin_dir, 101).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn generated_statements_on_sharded_tables_match_a_plain_server() {
    let deployment = Deployment::Temporary(binary(), 3);
    let mut harness = Harness::start(deployment, &programs(None).unwrap()).await.unwrap();
    let grammar = Grammar::built_in(Storage::Sharded { replicas: Some(2) }).unwrap();
    let one_scenario = Campaign { no_shrink: true, ..campaign(1, 1) };
    let report = one_scenario.run(&mut harness, &grammar).await.unwrap();
    let (statistics, total) = (&report.statistics, report.statistics.total);
    assert!(report.failed_seeds.is_empty() && statistics.check_refusals().is_ok(), "{statistics}");
    assert!(total.errors < total.statements / 20, "{statistics}");
    assert!(total.with_rows > total.statements / 2, "{statistics}");

    // A listed refusal changes neither side. The test must notice the difference that follows it.
    let script = Script::parse(
        "create table t (id int primary key); insert into t select generate_series(1, 20)
         /* placement */ select synapsedb.distribute('t', 'id', 2)
         update t set id = id + 100
         table t
         select current_setting('port')",
    );
    let failure = harness.replay(&script).await.unwrap().unwrap();
    assert!(failure.detail.starts_with("select current_setting"), "{failure}");
}

#[tokio::test(flavor = "multi_thread")]
async fn interleaved_clients_match_their_own_direct_connections() {
    let (grammar, bin_dir) = (clients::Grammar::built_in().unwrap(), programs(None).unwrap());
    let deployment = Deployment::Temporary(binary(), 3);
    let fixture = clients::Fixture::start(deployment, &bin_dir, grammar.schema()).await.unwrap();
    let summary =
        clients::run_seeds(&campaign(1, STATEMENTS), &fixture, &grammar, 4).await.unwrap();
    assert!(summary.failed_seeds.is_empty(), "{summary}");
    assert!(summary.steps() >= STATEMENTS && summary.errors() < summary.steps() / 3, "{summary}");

    // The test must notice differences in responses and in stored rows. The ports differ by design.
    for sql in ["show port", "insert into journal (note) values (current_setting('port'))"] {
        let cause = format!("pool 1\n1: \\connect write app\n1: {sql}\n");
        let text = cause.replace("app\n", "app\n2: \\connect read app\n2: select 1\n");
        let schedule = clients::Schedule::parse(&text).unwrap();
        let difference = clients::replay(&fixture, &schedule).await.unwrap().unwrap();
        let shrunk = clients::shrink(&fixture, difference, NOTICED).await.unwrap();
        assert_eq!(shrunk.schedule.to_string(), cause, "{}", shrunk.failure);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_with_own_backends_match_direct_connections_across_switchovers() {
    let (grammar, bin_dir) = (clients::Grammar::built_in().unwrap(), programs(None).unwrap());
    let deployment = Deployment::Temporary(binary().with_default_routing(), 3);
    let fixture = clients::Fixture::start(deployment, &bin_dir, grammar.schema()).await.unwrap();
    let (fixture, campaign) = (fixture.with_switchovers(true), campaign(1, STATEMENTS / 2));
    let summary = clients::run_seeds(&campaign, &fixture, &grammar, 4).await.unwrap();
    assert!(summary.failed_seeds.is_empty(), "{summary}");
    assert!(summary.survivors > 0 && summary.ended_sessions > 0, "{summary}");
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_transactions_have_outcomes_of_a_plain_server() {
    let (grammar, bin_dir) = (concurrent::built_in_grammar().unwrap(), programs(None).unwrap());
    let deployment = Some(Deployment::Temporary(binary(), 3));
    let fixture =
        concurrent::Fixture::start(deployment, &bin_dir, grammar.schema(), Storage::Replicated);
    let fixture = fixture.await.unwrap();
    let campaign = Campaign { no_shrink: true, ..campaign(1, 0) };
    let summary =
        concurrent::run(&campaign, &fixture, Workload::Generated(&grammar), 100).await.unwrap();
    assert!(summary.check().is_ok() && summary.waited() >= 10, "{summary}");

    let scripts: Vec<&str> = include_str!("differential_anomalies.sql").split("\n\n").collect();
    let anomalies = [
        Anomaly::MissingWait,
        Anomaly::WrongResult,
        Anomaly::NotSerializable,
        Anomaly::EndlessRetries,
    ];
    assert_eq!(scripts.len(), anomalies.len());
    for (script, anomaly) in scripts.into_iter().zip(anomalies) {
        let schedule = concurrent::Schedule::parse(script).unwrap();
        let workload = Workload::Replayed("simulated", &schedule);
        let summary = concurrent::run(&campaign, &fixture, workload, 1).await.unwrap();
        assert_eq!(summary.anomalies(), [anomaly], "{script}");
    }
    fixture.finish().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_transactions_on_sharded_tables_have_outcomes_of_a_plain_server() {
    let (grammar, bin_dir) = (concurrent::built_in_grammar().unwrap(), programs(None).unwrap());
    for replicas in [None, Some(2)] {
        let (deployment, storage) =
            (Some(Deployment::Temporary(binary(), 3)), Storage::Sharded { replicas });
        let fixture = concurrent::Fixture::start(deployment, &bin_dir, grammar.schema(), storage)
            .await
            .unwrap();
        let campaign = Campaign { no_shrink: true, ..campaign(1, 0) };
        let summary =
            concurrent::run(&campaign, &fixture, Workload::Generated(&grammar), 130).await.unwrap();
        assert!(summary.anomalies().is_empty() && summary.waited() >= 10, "{summary}");
        fixture.finish().await.unwrap();
    }
}

fn campaign(seed: u64, statements: usize) -> Campaign {
    Campaign {
        seed,
        statements,
        jobs: 4,
        keep_going: false,
        no_shrink: false,
        shrink_seconds: 30,
        output: Path::new(env!("CARGO_TARGET_TMPDIR")).join("differential"),
    }
}

async fn run_seeds(bin_dir: &Path, seed: u64) -> Harness {
    let mut harness = Harness::start(Deployment::Temporary(binary(), 3), bin_dir).await.unwrap();
    for script in include_str!("differential.sql").split("\n\n") {
        if let Some(failure) = harness.replay(&Script::parse(script)).await.unwrap() {
            panic!("{script}\n{failure}");
        }
    }
    let campaign = campaign(seed, STATEMENTS);
    let report =
        campaign.run(&mut harness, &Grammar::built_in(Storage::Replicated).unwrap()).await.unwrap();
    assert!(report.failed_seeds.is_empty(), "failed seeds: {:?}", report.failed_seeds);
    let (statistics, total) = (&report.statistics, report.statistics.total);
    assert!(total.statements >= STATEMENTS && statistics.switchovers > 0, "{statistics}");
    assert!(total.errors < total.statements / 6, "{statistics}");
    assert!(total.with_rows > total.statements / 2, "{statistics}");
    harness
}
