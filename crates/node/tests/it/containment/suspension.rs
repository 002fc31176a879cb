//! A suspended database resumes only for changes, and a node that has missed its changes serves none of its reads.

use synapsedb_dev::{Node, eventually};

use super::{await_rows, create_tenant, roles};
use crate::NOTICED;
use crate::databases::await_state;
use crate::failover::tolerate_silence;
use crate::orphans::bank::Bank;

const COUNT: &str = "select count(*) from visit";

#[tokio::test(flavor = "multi_thread")]
async fn a_database_stays_suspended_during_vacuum_and_a_returning_replica_serves_no_stale_rows() {
    let bank = Bank::start(3, |node| {
        node.configure("replication.database_idle_ms", 2_000);
        node.configure("replication.verify.background_percent", 0);
        tolerate_silence(node);
    })
    .await;
    let [a, b, c] = roles(&bank).await;
    create_tenant(&bank, a, "create table visit as select 1 n").await;
    let admin = a.agent_server().in_database("tenant");
    admin
        .sql("create role seller; create role buyer; alter table public.created owner to seller")
        .await;
    await_parked(&bank, a).await;

    // If the database's replication were running, it would write probe rows.
    let probes = "select sum(xmin::text::bigint) from synapsedb.probe";
    let before = admin.value(probes).await;
    let session = a.server().in_database("tenant").session().await;
    session.rows("set synchronous_commit = local").await.unwrap();
    for sql in ["analyze visit", "vacuum freeze analyze"] {
        let start = admin.value("select pg_current_wal_insert_lsn()").await;
        session.rows(sql).await.unwrap();
        let passed = format!(
            "select confirmed_flush_lsn > '{start}' from pg_replication_slots where database = 'tenant'"
        );
        await_rows(&admin, &passed, &["t"]).await;
    }
    assert_eq!(admin.value(probes).await, before);

    // Logical decoding does not report this change.
    admin.sql("set synchronous_commit = local; reassign owned by seller to buyer").await;
    let owner = "select tableowner from pg_tables where tablename = 'created'";
    await_rows(&b.server().in_database("tenant"), owner, &["buyer"]).await;
    await_parked(&bank, a).await;

    // This WAL makes the nodes replace the slot before they resume the database.
    for node in [a, b, a, b] {
        node.agent_server()
            .sql("select pg_logical_emit_message(false, 'test', ''), pg_switch_wal()")
            .await;
    }
    returning_replica_serves_no_stale_rows(&bank, a, c).await;
}

async fn returning_replica_serves_no_stale_rows(bank: &Bank, primary: &Node, replica: &Node) {
    let locker = replica.server().in_database("tenant").session().await;
    locker.rows("begin; lock table visit in exclusive mode").await.unwrap();
    replica.kill_agent();
    bank.endpoint(primary).in_database("tenant").sql("insert into visit values (2)").await;
    await_state(primary, "tenant", "suspended").await;
    replica.start();
    let reader = bank.read_endpoint().in_database("tenant");
    let read = format!("select ({COUNT}), node = {} from synapsedb.node", replica.number());
    let is_replica = format!("select node = {} from synapsedb.node", replica.number());
    eventually("the replica serves the main database", NOTICED, async || {
        bank.read_endpoint().shows(&is_replica, &["t"]).await
    })
    .await;
    for _ in 0..30 {
        assert_eq!(reader.value(COUNT).await, "2");
    }
    drop(locker);
    eventually("the replica serves the tenant", NOTICED, async || {
        reader.shows(&read, &["2|t"]).await
    })
    .await;
}

/// Waits until the tenant's database has stayed suspended for several surveys.
async fn await_parked(bank: &Bank, primary: &Node) {
    let active = "select count(*) from pg_replication_slots where database = 'tenant' and active";
    await_state(primary, "tenant", "suspended").await;
    eventually("the database stays suspended", NOTICED, async || {
        for node in bank.nodes() {
            node.server().shows(active, &["0"]).await?;
            tokio::time::sleep(std::time::Duration::from_secs(1)).await;
        }
        primary.server().shows(active, &["0"]).await
    })
    .await;
}
