//! Databases and roles that are dropped while a pool has connections, and cancel requests.

use std::time::Duration;

use super::wire::{Wire, cancel};
use crate::routed::{Way, database, routed};

#[tokio::test(flavor = "multi_thread")]
async fn a_database_can_be_dropped_when_its_clients_have_left() {
    let cluster = routed().await;
    let server = database(&cluster, "dropped", Way::Write).await;
    for _ in 0..3 {
        assert_eq!(server.rows("select v from items").await, ["one"]);
    }
    cluster.node(1).agent_server().sql("alter role synapsedb createdb").await;
    let mut owner = cluster.write_endpoint();
    owner.sql("drop database dropped").await;
    // After the database is re-created, no client gets a connection to the old database.
    owner.sql("create database dropped").await;
    owner.database = "dropped".to_owned();
    assert_eq!(owner.rows("select to_regclass('items') is null").await, ["t"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_database_can_be_dropped_on_the_server_itself() {
    let cluster = routed().await;
    let server = database(&cluster, "dropped_there", Way::Write).await;
    assert_eq!(server.rows("select v from items").await, ["one"]);
    cluster.node(1).agent_server().sql("drop database dropped_there").await;
    let refused = Wire::login(&server, &[]).await.1;
    assert!(refused.iter().any(|line| line.contains("C=3D000")), "{refused:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dropped_role_is_rejected_immediately() {
    let cluster = routed().await;
    let mut server = database(&cluster, "roles", Way::Write).await;
    let agent = cluster.node(1).agent_server();
    agent.sql("create role leaving login password 'first'").await;
    (server.user, server.password) = ("leaving".to_owned(), "first".to_owned());
    assert_eq!(server.rows("select current_user").await, ["leaving"]);
    agent.sql("drop role leaving").await;
    let refused = Wire::login(&server, &[]).await.1;
    assert!(refused[0].contains("C=28P01"), "{refused:?}");
    // A new role of the same name is a different role.
    agent.sql("create role leaving login password 'second'").await;
    let refused = Wire::login(&server, &[]).await.1;
    assert!(refused[0].contains("C=28P01"), "{refused:?}");
    server.password = "second".to_owned();
    for _ in 0..3 {
        assert_eq!(server.rows("select current_user, session_user").await, ["leaving|leaving"]);
    }
    agent.sql("alter role leaving nologin").await;
    let refused = Wire::login(&server, &[]).await.1;
    assert!(refused.iter().any(|line| line.contains("C=28000")), "{refused:?}");
    agent.sql("alter role leaving login password 'third'").await;
    let refused = Wire::login(&server, &[]).await.1;
    assert!(refused[0].contains("C=28P01"), "{refused:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cancel_request_affects_only_the_running_statement_of_its_client() {
    let cluster = routed().await;
    let server = database(&cluster, "cancels", Way::Write).await;
    let (mut one, _) = Wire::login(&server, &[]).await;
    let (mut two, _) = Wire::login(&server, &[]).await;
    // Both clients have used both connections.
    for _ in 0..4 {
        one.query("select 1").await;
        two.query("select 2").await;
    }
    cancel(server.port, one.pid, &one.key).await;
    cancel(server.port, one.pid, &[0; 4]).await;
    let running = async { two.query("select pg_sleep(1), 'not cancelled'").await };
    let asked = async {
        tokio::time::sleep(Duration::from_millis(200)).await;
        // These requests cancel nothing, because that client has no running statement.
        cancel(server.port, one.pid, &one.key).await;
    };
    let (said, ()) = tokio::join!(running, asked);
    assert_eq!(said[1], "D |not cancelled");
    let (pid, key) = (two.pid, two.key.clone());
    let running = async { two.query("select pg_sleep(62)").await };
    let asked = async {
        let sleeps = "select count(*) from pg_stat_activity
                      where query = 'select pg_sleep(62)' and wait_event = 'PgSleep'";
        let agent = cluster.node(1).agent_server();
        synapsedb_dev::eventually("it sleeps", crate::NOTICED, async || {
            agent.shows(sleeps, &["1"]).await
        })
        .await;
        cancel(server.port, pid, &key).await;
    };
    let (said, ()) = tokio::join!(running, asked);
    assert!(said.iter().any(|line| line.contains("C=57014")), "{said:?}");
    assert_eq!(two.query("select 3").await[1], "D 3");
    assert_eq!(one.query("select 4").await[1], "D 4");
}
