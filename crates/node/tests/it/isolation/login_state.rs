//! Actions that a server performs only at session start happen once for each client.

use super::{PID, Pool};
use crate::router_transparency::wire::Wire;

#[tokio::test(flavor = "multi_thread")]
async fn a_login_trigger_fires_for_every_client() {
    let setup = "create table logins (pid int primary key); create table closed ();
        grant all on logins, closed to public;
        create function audit() returns event_trigger language plpgsql as $$ begin
            if session_user <> 'synapsedb' then return; end if;
            if exists (table closed) then raise 'logins are closed'; end if;
            insert into logins values (pg_backend_pid());
        end $$";
    let pool = Pool::new("audited_logins", setup).await;
    if pool.admin.value("select current_setting('server_version_num')::int < 170000").await == "t" {
        return crate::skip_on_this_machine("login event triggers need PostgreSQL 17");
    }
    // The router has seen this startup packet before the trigger exists.
    pool.client().await.value("select").await;
    pool.admin.sql("create event trigger audit on login execute function audit()").await;
    let mut clients = Vec::new();
    for server in [&pool.direct(), &pool.endpoint, &pool.endpoint, &pool.endpoint] {
        let (mut client, _) = Wire::login(server, &[]).await;
        let count = client.value("select count(*) from logins").await;
        clients.push(client);
        assert_eq!(count, clients.len().to_string());
    }
    assert_eq!(clients[1].value(PID).await, clients[3].value(PID).await, "clients are pooled");
    pool.admin.sql("insert into closed default values").await;
    for server in [&pool.direct(), &pool.endpoint] {
        let (client, lines) = Wire::login(server, &[]).await;
        assert!(client.status == 0 && lines.concat().contains("logins are closed"), "{lines:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn new_role_and_database_settings_affect_only_new_sessions() {
    let setup = "create role later role synapsedb;
        alter database defaults set work_mem = '5MB'; alter database defaults set app.tenant = 'old';
        alter role synapsedb in database defaults set timezone = 'Asia/Tokyo'";
    let pool = Pool::new("defaults", setup).await;
    let state = "select current_setting('work_mem'), current_setting('app.tenant'), current_setting('timezone'),
        current_setting('search_path'), current_setting('lock_timeout'), current_user";
    let mut sessions = Vec::new();
    for change in [
        "alter database defaults set work_mem = '6MB'; alter database defaults set app.tenant = 'new'",
        "alter role synapsedb in database defaults reset timezone",
        "alter role synapsedb in database defaults set search_path = other",
        "alter database defaults set lock_timeout = '7min'",
        "alter role synapsedb in database defaults set role = later",
        "select",
    ] {
        sessions.push((Wire::login(&pool.direct(), &[]).await.0, pool.client().await));
        for sql in [state, &format!("set lock_timeout = 1; reset all; {state}")] {
            for (direct, routed) in &mut sessions {
                assert_eq!(routed.query(sql).await, direct.query(sql).await, "before {change}");
            }
        }
        pool.admin.sql(change).await;
    }
    let (mut direct, mut routed) = sessions.pop().unwrap();
    assert!(direct.value(state).await.ends_with("|other|7min|later"));
    // The router also opens connections between logins.
    pool.admin.sql("alter role synapsedb in database defaults set search_path = third").await;
    let pid = routed.value(PID).await;
    pool.admin.sql(&format!("select pg_terminate_backend({pid}, 30000)")).await;
    assert_eq!(routed.value(state).await, direct.value(state).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_default_for_an_extension_causes_no_warning_in_an_existing_session() {
    let pool = Pool::new("extension_default", "create extension pg_trgm").await;
    let mut existing = pool.client().await;
    existing.value("select").await;
    pool.admin.sql("alter database extension_default set pg_trgm.similarity_threshold = 0.5").await;
    let pid = existing.value(PID).await;
    pool.admin.sql(&format!("select pg_terminate_backend({pid}, 30000)")).await;
    assert_eq!(existing.query("select 'a' % 'b'").await[1..], ["D f", "C SELECT 1", "Z I"]);
}
