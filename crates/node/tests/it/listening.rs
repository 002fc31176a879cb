//! LISTEN through the shared listeners of three nodes: a notification is delivered on the node where it was sent, a
//! loss is reported, and neither operators nor DROP DATABASE are blocked.

use synapsedb_dev::client::Server;
use synapsedb_dev::{Cluster, Node, eventually};

use crate::routed::{Way, database, routed};
use crate::router_transparency::script::{bind, execute, parse, raw, sync, until, x};
use crate::router_transparency::wire::Wire;
use crate::{NOTICED, binary, cluster, shared};

/// A listening client that uses the wire protocol directly, so that it also reads asynchronous messages.
async fn listening(server: &Server, channel: &str) -> Wire {
    let mut wire = Wire::login(server, &[]).await.0;
    assert_eq!(wire.query(&format!("listen {channel}")).await, ["C LISTEN", "Z I"]);
    wire
}

async fn value(wire: &mut Wire, sql: &str) -> String {
    let said = wire.query(sql).await;
    let row = said.iter().find_map(|line| line.strip_prefix("D "));
    row.unwrap_or_else(|| panic!("{sql}: {said:?}")).to_owned()
}

/// The next notification that the client receives.
async fn next(wire: &mut Wire) -> String {
    wire.until(b'A').await.pop().unwrap()
}

/// The node that serves a session.
async fn node_of<'a>(cluster: &'a Cluster, wire: &mut Wire) -> &'a Node {
    let port = value(wire, "select current_setting('port')").await;
    let found = cluster.nodes().iter().find(|node| node.server().port.to_string() == port);
    found.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_notification_is_delivered_on_the_node_where_it_was_sent() {
    let cluster = shared().await;
    cluster.node(1).sql("create table heard (id int primary key)").await;
    cluster.all_show("select count(*) from heard", &["0"]).await;
    let mut clients = Vec::new();
    for server in [cluster.write_endpoint(), cluster.split_endpoint()] {
        clients.push(listening(&server, "heard").await);
    }
    for _ in 0..6 {
        let mut reader = Wire::login(&cluster.read_endpoint(), &[]).await.0;
        reader.query("set synapsedb.consistency = eventual").await;
        assert_eq!(reader.query("listen heard").await, ["C LISTEN", "Z I"]);
        clients.push(reader);
    }
    let mut writer = Wire::login(&cluster.write_endpoint(), &[]).await.0;
    let primary = node_of(&cluster, &mut writer).await.number();
    let mut id = 0;
    for (which, client) in clients.iter_mut().enumerate() {
        // A listening client reads on the node where it listens, even with `eventual`.
        let here = match which {
            0 | 1 => primary,
            _ => node_of(&cluster, client).await.number(),
        };
        for _ in 0..10 * usize::from(which > 1) {
            assert_eq!(node_of(&cluster, client).await.number(), here);
        }
        // First notify on the other nodes, together with a row: the row is replicated here, the notification is not.
        let others = cluster.nodes().iter().filter(|node| node.number() != here);
        for node in others {
            id += 1;
            let sql =
                format!("begin; insert into heard values ({id}); notify heard, 'of {id}'; commit");
            node.sql(&sql).await;
            cluster
                .all_show(&format!("select id from heard where id = {id}"), &[&id.to_string()])
                .await;
        }
        id += 1;
        let sql =
            format!("begin; insert into heard values ({id}); notify heard, 'here {id}'; commit");
        cluster.node(here).sql(&sql).await;
        let mut heard = Vec::new();
        while heard.last() != Some(&format!("A other heard here {id}")) {
            heard.push(next(client).await);
        }
        // The client has not received the notifications that were just sent on the two other nodes.
        let of = format!("of {}", id - 1);
        assert!(!heard.iter().any(|line| line.ends_with(&of)), "client {which}: {heard:?}");
        let of = format!("of {}", id - 2);
        assert!(!heard.iter().any(|line| line.ends_with(&of)), "client {which}: {heard:?}");
    }
}

/// Waits for the end of a session, and returns its fatal error, if any.
async fn end(wire: &mut Wire) -> Option<String> {
    let said = wire.answer(usize::MAX).await;
    assert_eq!(said.last().map(String::as_str), Some("the end"), "{said:?}");
    let told = said.into_iter().find(|line| line.starts_with("E S=FATAL"));
    if let Some(told) = &told {
        assert!(told.contains("C=57P01"), "{told}");
    }
    told
}

/// A new listener at this endpoint receives the notifications sent on its node. Meanwhile the primary may change once
/// more: a server that was killed can be back just before another node is appointed.
async fn hears_again(cluster: &Cluster, server: &Server) {
    eventually("a listener hears again", NOTICED, async || {
        let session = server.try_session().await.map_err(|error| format!("{error:#}"))?;
        session.rows("select 1").await.map_err(|error| error.to_string())?;
        let mut wire = Wire::login(server, &[]).await.0;
        let listens = wire.query("listen news").await;
        let port = wire.query("select current_setting('port')").await;
        if port.last().is_some_and(|last| last == "the end") {
            return Err(format!("{listens:?}, {port:?}"));
        }
        assert_eq!(listens, ["C LISTEN", "Z I"]);
        let at = |node: &&Node| port.contains(&format!("D {}", node.server().port));
        // At port 5001 the client reads on the node where it listens; at 5002 it does both on the primary.
        cluster.nodes().iter().find(at).unwrap().sql("notify news, 'again'").await;
        let heard = next(&mut wire).await;
        if heard == "the end" {
            return Err("it has ended".to_owned());
        }
        assert_eq!(heard, "A other news again");
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn listeners_on_a_lost_node_are_informed_and_receive_notifications_again() {
    let cluster = cluster(3).await;
    let write = cluster.write_endpoint();
    for by_agent in [false, true] {
        let mut writers = Vec::new();
        let mut readers = Vec::new();
        for _ in 0..8 {
            writers.push(listening(&write, "news").await);
            readers.push(listening(&cluster.read_endpoint(), "news").await);
        }
        let lost = node_of(&cluster, &mut writers[0]).await;
        let mut elsewhere = Vec::new();
        let mut there = Vec::new();
        for mut reader in readers {
            let node = node_of(&cluster, &mut reader).await.number();
            let place = if node == lost.number() { &mut there } else { &mut elsewhere };
            place.push((node, reader));
        }
        if by_agent {
            lost.kill_agent();
        } else {
            lost.kill_postgres();
        }
        // All clients are informed, except those whose own agent was killed: their connection breaks.
        let mut told = 0;
        for wire in &mut writers {
            told += usize::from(end(wire).await.is_some());
        }
        assert!(if by_agent { told > 0 } else { told == 8 }, "{told} of 8 were told");
        if !by_agent {
            for (_, wire) in &mut there {
                assert!(end(wire).await.is_some());
            }
        }
        hears_again(&cluster, &write).await;
        hears_again(&cluster, &cluster.read_endpoint()).await;
        // A client that listens on another node, through another agent, has missed nothing.
        let mut heard = 0;
        for (node, mut wire) in elsewhere {
            cluster.node(node).sql("notify news, 'still'").await;
            loop {
                match wire.message().await {
                    Some((b'A', body)) if body.ends_with(b"still\0") => break heard += 1,
                    Some(_) => {}
                    None => {
                        assert!(by_agent, "it has ended beside a server that was lost elsewhere");
                        break;
                    }
                }
            }
        }
        assert!(by_agent || there.len() == 8 || heard > 0);
        // A server that was lost is started by its agent.
        if by_agent {
            lost.start();
        }
        cluster.wait_ready().await;
    }
}

async fn console(server: &Server, command: &str) {
    let mut server = server.clone();
    server.database = "synapsedb_admin".to_owned();
    server.rows(command).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn listeners_block_neither_operators_nor_drop_database() {
    let cluster = routed().await;
    let agent = cluster.node(1).agent_server();
    let server = database(&cluster, "listened", Way::Write).await;
    let direct = Server { port: cluster.node(1).server().port, ..server.clone() };
    let hubs = "select count(*) from pg_stat_activity where datname = 'listened'
        and application_name = 'synapsedb: LISTEN'";
    let (mut one, mut two) = (listening(&server, "a").await, listening(&server, "b").await);
    // The response to LISTEN does not wait for the shared listener to open.
    eventually("a shared listener is open", NOTICED, async || {
        let found = agent.value(hubs).await;
        if found == "0" { Err(found) } else { Ok(()) }
    })
    .await;
    // RECONNECT removes no subscription, and later subscriptions work too.
    console(&server, "reconnect listened").await;
    assert_eq!(one.query("listen c").await, ["C LISTEN", "Z I"]);
    direct.sql("notify a, 'x'; notify b, 'x'; notify c, 'x'").await;
    assert_eq!([next(&mut one).await, next(&mut one).await], ["A other a x", "A other c x"]);
    assert_eq!(next(&mut two).await, "A other b x");
    // PAUSE completes although clients listen, and they receive notifications meanwhile.
    console(&server, "pause listened").await;
    direct.sql("notify b, 'in a pause'").await;
    assert_eq!(next(&mut two).await, "A other b in a pause");
    console(&server, "resume listened").await;
    assert_eq!(value(&mut one, "select 1").await, "1");
    assert_eq!(two.query("unlisten b").await, ["C UNLISTEN", "Z I"]);
    // A database with listening clients is in use, as PostgreSQL reports for any other session.
    let elsewhere = cluster.write_endpoint();
    assert_eq!(elsewhere.sqlstate("drop database listened").await, "55006");
    direct.sql("notify a, 'still there'").await;
    assert_eq!(next(&mut one).await, "A other a still there");
    // WITH (FORCE) terminates the clients, and they receive an error.
    let forced = database(&cluster, "forced", Way::Write).await;
    let mut third = listening(&forced, "a").await;
    elsewhere.sql("drop database forced with (force)").await;
    assert!(end(&mut third).await.is_some());
    // Without clients the database is dropped, even immediately after the last client has left.
    for wire in [&mut one, &mut two] {
        wire.send(&[b'X', 0, 0, 0, 4]).await;
        assert_eq!(wire.answer(1).await, ["the end"]);
    }
    elsewhere.sql("drop database listened").await;
    assert_eq!(agent.value(hubs).await, "0");
}

/// A node lags: new clients read elsewhere, while its listeners stay, receive notifications and can add channels.
#[tokio::test(flavor = "multi_thread")]
async fn a_listener_stays_on_a_node_that_lags() {
    let cluster = binary().lay_out(3);
    for node in cluster.nodes() {
        node.configure("replication.probe_interval_ms", 500);
        node.configure("router.read_lag_max_ms", 1000);
    }
    cluster.start().await;
    cluster.node(1).sql("create table gate (id int primary key)").await;
    cluster.all_show("select count(*) from gate", &["0"]).await;
    let mut client = listening(&cluster.read_endpoint(), "behind").await;
    let here = node_of(&cluster, &mut client).await;
    let gate = here.session().await;
    gate.batch_execute("begin; lock table gate in share mode").await.unwrap();
    let others = cluster.nodes().iter().filter(|node| node.number() != here.number());
    for node in others {
        node.sql(&format!("insert into gate values ({})", node.number())).await;
    }
    eventually("new clients read elsewhere", NOTICED, async || {
        let mut client = Wire::login(&cluster.read_endpoint(), &[]).await.0;
        let there = node_of(&cluster, &mut client).await.number();
        if there == here.number() { Err("a new client reads there".to_owned()) } else { Ok(()) }
    })
    .await;
    assert_eq!(node_of(&cluster, &mut client).await.number(), here.number());
    here.sql("notify behind, 'still heard'").await;
    assert_eq!(next(&mut client).await, "A other behind still heard");
    // Continues until long after the node is considered to be lagging.
    let since = std::time::Instant::now();
    while since.elapsed() < std::time::Duration::from_secs(3) {
        assert_eq!(client.query("listen more").await, ["C LISTEN", "Z I"]);
        here.sql("notify more, 'heard too'").await;
        assert_eq!(client.until(b'A').await, ["A other more heard too"]);
        assert_eq!(client.query("unlisten more").await, ["C UNLISTEN", "Z I"]);
    }
    gate.batch_execute("commit").await.unwrap();
    cluster.all_show("select count(*) from gate", &["2"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_notification_from_a_trigger_precedes_the_end_of_the_response() {
    let cluster = routed().await;
    let server = database(&cluster, "own_notification", Way::Write).await;
    let schema = "create table t (v int);
        create function announce() returns trigger language plpgsql as $$ begin
            perform pg_notify('news', new.v::text); return null; end $$;
        create trigger announce after insert on t for each row execute function announce()";
    server.sql(schema).await;
    let mut client = listening(&server, "news").await;
    let own = client.query("notify news, '1'").await;
    let own = own.iter().find(|line| line.starts_with("A ")).unwrap();
    let insert = "insert into t values (1)";
    assert!(client.query(insert).await.contains(own));
    let extended = x([parse("", insert), bind("", &[]), execute("", 0), sync()]);
    assert!(extended.on(&mut client).await.contains(own));
}

#[tokio::test(flavor = "multi_thread")]
async fn unlisten_takes_effect_in_a_function_and_late_in_a_request() {
    let cluster = routed().await;
    let server = database(&cluster, "late_unlisten", Way::Write).await;
    server
        .sql("create function leave() returns void language plpgsql as 'begin unlisten a; end'")
        .await;
    let channels = "select string_agg(name, ' ' order by name) from pg_listening_channels() name";
    let mut client = listening(&server, "a").await;
    client.value("listen b; listen c; listen d").await;
    client.value("select leave()").await;
    assert_eq!(client.value(channels).await, "b c d");
    let run = |sql, end| [parse("", sql), bind("", &[]), execute("", 0), end];
    until(b'C', run("select 1", raw(b'H', b""))).on(&mut client).await;
    x(run("unlisten b", sync())).on(&mut client).await;
    assert_eq!(client.value(channels).await, "c d");
    let pipeline =
        [run("select 1", sync()), run("select 2", raw(b'H', b"")), run("unlisten c", sync())];
    x(pipeline.into_iter().flatten()).on(&mut client).await;
    assert_eq!(client.value(channels).await, "d");
    // The first request pins the session while the second waits for the channels.
    let pipeline = [run("select pg_try_advisory_lock(42)", sync()), run("unlisten d", sync())];
    x(pipeline.into_iter().flatten()).on(&mut client).await;
    assert_eq!(client.value("select count(*) from pg_listening_channels()").await, "0");
}
