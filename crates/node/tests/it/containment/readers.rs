//! A reader on a replica yields when writers wait for that node, and otherwise delays only its own database.

use std::process::{Child, Command, Stdio};

use synapsedb_dev::client::{Server, Session};
use synapsedb_dev::eventually;
use synapsedb_dev::postgres::programs;

use super::{await_rows, create_tenant, roles};
use crate::NOTICED;
use crate::orphans::bank::Bank;

pub(crate) const ARCHIVE: &str =
    "create table archive as select id, repeat('x', 1000) as body from generate_series(1, 2000) id";
/// Lets a test fail instead of waiting for the dump.
const TIMEOUT: &str = "set lock_timeout = '90s'";

/// A dump of table `archive` that stalls because its output is not read.
pub(crate) struct Dump(Child);

impl Dump {
    pub(crate) async fn start(server: &Server) -> Self {
        await_rows(server, "select count(*) from archive", &["2000"]).await;
        let mut command = Command::new(programs(None).unwrap().join("pg_dump"));
        command.env("PGPASSWORD", &server.password).args(["-t", "archive", &server.url()]);
        let dump = Self(command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap());
        let copying = "select count(*) from pg_stat_activity where application_name = 'pg_dump' and query ~ '^COPY'";
        await_rows(server, copying, &["1"]).await;
        dump
    }

    /// Reads the output, and returns whether the dump has succeeded.
    pub(crate) fn finish(self) -> bool {
        self.0.wait_with_output().unwrap().status.success()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn draining_a_table_does_not_wait_for_readers_but_detects_writes_on_their_node() {
    let bank = Bank::start(3, |_| {}).await;
    let [a, _, c] = roles(&bank).await;
    let endpoint = bank.endpoint(a);
    endpoint.sql(ARCHIVE).await;
    let dump = Dump::start(c.server()).await;
    endpoint.sql("alter table archive add note text").await;
    let writer = c.session().await;
    writer.rows("begin; insert into ledger values (1, 1, -5)").await.unwrap();
    let commit = async {
        await_rows(c.server(), "select count(note) from archive", &["0"]).await;
        writer.rows("commit").await.unwrap();
    };
    let migration = format!("{TIMEOUT}; alter table ledger add check (amount > 0)");
    assert_eq!(tokio::join!(endpoint.sqlstate(&migration), commit).0, "23514");
    dump.finish();
    assert!(c.log().contains("application \"pg_dump\""), "{}", c.log_tail());

    // A background build waits for every older snapshot, and a drain of its table waits for the build.
    let reader = c.session().await;
    reader.rows("begin isolation level repeatable read; table seats").await.unwrap();
    endpoint.sql("create index concurrently by_id on archive (id)").await;
    endpoint.sql(&format!("{TIMEOUT}; alter table archive add check (id > 0)")).await;
    assert!(reader.rows("select").await.is_err());
    bank.all_show("select indisvalid from pg_index where indexrelid = 'by_id'::regclass", &["t"])
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dump_is_interrupted_when_a_commit_or_another_database_waits_for_its_node() {
    let bank = Bank::start(2, |_| {}).await;
    let primary = bank.primary(bank.node(1)).await;
    let (endpoint, replica) = (bank.endpoint(primary), bank.others(primary)[0]);
    endpoint.sql(ARCHIVE).await;
    let dump = Dump::start(replica.server()).await;
    endpoint.sql("truncate archive").await;
    let insert =
        endpoint.sql("set synchronous_commit = remote_apply; insert into ledger values (1, 1, 1)");
    tokio::time::timeout(NOTICED, insert).await.unwrap();
    assert_eq!(replica.value("select count(*) from archive").await, "0");
    dump.finish();

    // DDL in another database waits for the main database's stream only if that has new roles.
    let tenant = create_tenant(&bank, primary, "create table visit ()").await;
    endpoint.sql(&format!("drop table archive; {ARCHIVE}")).await;
    let dump = Dump::start(replica.server()).await;
    endpoint.sql("truncate archive").await;
    tenant.sql("alter table visit add n int").await;
    await_rows(&replica.server().in_database("tenant"), "select count(n) from visit", &["0"]).await;
    assert_eq!(replica.value("select count(*) from archive").await, "2000");
    primary.agent_server().sql("create role guest").await;
    tenant.sql("grant select on visit to guest").await;
    let is_granted = "select has_table_privilege('guest', 'visit', 'select')";
    await_rows(&replica.server().in_database("tenant"), is_granted, &["t"]).await;
    dump.finish();
}

/// The node that serves a session, and the router's explanation.
async fn route(session: &Session) -> (String, String) {
    let node = session.rows("select node from synapsedb.node").await.unwrap().remove(0);
    (node, session.rows("show synapsedb.last_route").await.unwrap().remove(0))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dump_delays_a_truncate_and_only_reads_of_its_database_are_routed_elsewhere() {
    let bank = Bank::start(3, |node| node.configure("router.read_lag_max_ms", 6_000)).await;
    let [a, _, c] = roles(&bank).await;
    let tenant = create_tenant(&bank, a, ARCHIVE).await;
    let main = bank.read_endpoint().session().await;
    let reader = bank.read_endpoint().in_database("tenant").session().await;
    let dump = Dump::start(&c.server().in_database("tenant")).await;
    tenant.sql("truncate archive").await;
    let (number, excluded) = (c.number().to_string(), format!("; node {} is", c.number()));
    eventually("only the tenant's reads leave the node", NOTICED, async || {
        let ((node, of_tenant), (_, of_main)) = (route(&reader).await, route(&main).await);
        let is_done =
            node != number && of_tenant.contains(&excluded) && !of_main.contains(&excluded);
        if is_done { Ok(()) } else { Err(format!("{of_tenant} / {of_main}")) }
    })
    .await;
    assert_eq!(
        c.server().in_database("tenant").value("select count(*) from archive").await,
        "2000"
    );
    assert!(dump.finish());
    eventually("the reads return", NOTICED, async || {
        let (_, text) = route(&reader).await;
        if text.contains(&excluded) { Err(text) } else { Ok(()) }
    })
    .await;
}
