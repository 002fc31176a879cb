//! `synapsedb.activity` and `synapsedb activity` show and signal the clients of all nodes.

use synapsedb_dev::client::Server;
use synapsedb_dev::eventually;
use tokio::task::JoinHandle;

use crate::NOTICED;
use crate::failover::{make_primary, says};
use crate::orphans::bank::Bank;

/// Starts a long statement. Returns its session's ID as `observer` sees it, and a task that yields its SQLSTATE.
async fn sleeper(server: &Server, observer: &Server, name: &str) -> (String, JoinHandle<String>) {
    let socket = tokio::net::TcpStream::connect(("127.0.0.1", server.port)).await.unwrap();
    let port = socket.local_addr().unwrap().port();
    let config: tokio_postgres::Config = server.url().parse().unwrap();
    let (client, connection) = config.connect_raw(socket, tokio_postgres::NoTls).await.unwrap();
    tokio::spawn(connection);
    let statement = format!("select pg_sleep(600) as {name}");
    let sql = format!(
        "select id from synapsedb.activity
         where query = '{statement}' and wait_event = 'PgSleep' and (client_addr, client_port) = ('127.0.0.1', {port})"
    );
    let task = tokio::spawn(async move {
        client.simple_query(&statement).await.unwrap_err().code().unwrap().code().to_owned()
    });
    let mut id = String::new();
    eventually("the view shows the statement", NOTICED, async || {
        id = observer.rows(&sql).await.pop().ok_or("it is missing")?;
        Ok(())
    })
    .await;
    (id, task)
}

#[tokio::test(flavor = "multi_thread")]
async fn sessions_of_all_nodes_are_listed_and_signaled_by_permitted_roles() {
    let bank = Bank::start(3, |_| {}).await;
    make_primary(&bank, 1).await;
    let [one, two, three] = [1, 2, 3].map(|number| bank.node(number));
    let observer = bank.endpoint(three);
    let snapshot = three.session().await;
    snapshot.rows("begin isolation level repeatable read read only; select").await.unwrap();
    let (routed, routed_task) = sleeper(&bank.endpoint(two), &observer, "größe").await;
    let (direct, direct_task) = sleeper(two.server(), &observer, "direct").await;
    let listed = "select node, router, endpoint, state from synapsedb.activity where query ~ '^select pg_sleep'";
    let expected = ["1|2|write|active", "2||direct|active"];
    eventually("the old snapshot lists both sessions", NOTICED, async || {
        let rows = snapshot.rows(listed).await.unwrap();
        if rows == expected { Ok(()) } else { Err(format!("{rows:?}")) }
    })
    .await;

    let (admin, mut stranger) = (one.agent_server(), one.server().clone());
    admin.sql("create role stranger login password 'synapsedb'").await;
    "stranger".clone_into(&mut stranger.user);
    assert_eq!(
        stranger.rows("select distinct usename from synapsedb.activity").await,
        ["stranger"]
    );
    for denied in [
        format!("cancel({routed})"),
        format!("signal_session_as('synapsedb', {direct}, 'terminate')"),
    ] {
        assert_eq!(stranger.sqlstate(&format!("select synapsedb.{denied}")).await, "42501");
    }
    admin.sql("grant pg_read_all_stats, pg_signal_backend to stranger").await;
    eventually("the role sees both sessions", NOTICED, async || {
        stranger.shows(listed, &expected).await
    })
    .await;
    assert_eq!(stranger.value(&format!("select synapsedb.terminate({direct})")).await, "t");
    assert_eq!(direct_task.await.unwrap(), "57P01");
    assert_eq!(observer.value(&format!("select synapsedb.cancel({routed})")).await, "t");
    assert_eq!(routed_task.await.unwrap(), "57014");
    assert_eq!(observer.value("select synapsedb.cancel(1)").await, "f");

    three.kill_agent();
    let (id, task) = sleeper(&bank.endpoint(two), &bank.endpoint(one), "degraded").await;
    says(&bank, &["activity"], "node 3 does not respond").await;
    says(&bank, &["activity"], "select pg_sleep(600) as degraded").await;
    bank.command(&["activity", "--terminate", &id]);
    assert_eq!(task.await.unwrap(), "57P01");
}
