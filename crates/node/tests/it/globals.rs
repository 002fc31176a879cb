//! Roles and other objects that DDL event triggers do not cover are the same on all nodes.

use std::time::Instant;

use synapsedb_dev::client::Server;
use synapsedb_dev::{Cluster, eventually};

use crate::bad_input::only_here;
use crate::{NOTICED, cluster, shared};

/// Runs a statement as a superuser on a node.
async fn admin(cluster: &Cluster, node: u16, sql: &str) {
    cluster.node(node).agent_server().sql(sql).await;
}

/// Waits until a role can log in on every node and through the router.
async fn logs_in(cluster: &Cluster, user: &str, password: &str) {
    let nodes = cluster.nodes().iter().map(|node| node.server().clone());
    for server in nodes.chain([cluster.read_endpoint(), cluster.write_endpoint()]) {
        let server = Server { user: user.into(), password: password.into(), ..server };
        eventually("the role can log in", NOTICED, async || {
            server.try_rows("select 1").await.map(|_| ()).map_err(|error| format!("{error:#}"))
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn role_changes_are_replicated_to_all_nodes() {
    let cluster = shared().await;
    admin(
        &cluster,
        1,
        "create role glob_ann login password 'one' connection limit 50; create role glob_team",
    )
    .await;
    logs_in(&cluster, "glob_ann", "one").await;
    admin(
        &cluster,
        2,
        "alter role glob_ann password 'two'; grant glob_team to glob_ann;
         alter role glob_ann set search_path = \"B c\", public; comment on role glob_ann is 'it''s Ann'",
    )
    .await;
    logs_in(&cluster, "glob_ann", "two").await;
    let look = "select r.rolconnlimit,
        shobj_description(r.oid, 'pg_authid'), pg_has_role(r.rolname, 'glob_team', 'member'),
        (select setconfig[1] from pg_db_role_setting where setrole = r.oid and setdatabase = 0)
        from pg_roles r where r.rolname = 'glob_ann'";
    let ann = "50|it's Ann|t|search_path=\"B c\", public";
    cluster.all_show(look, &[ann]).await;
    admin(&cluster, 3, "alter role glob_ann rename to glob_bea; revoke glob_team from glob_bea")
        .await;
    cluster.all_show(&look.replace("glob_ann", "glob_bea"), &[&ann.replace("|t|", "|f|")]).await;
    admin(&cluster, 1, "drop role glob_bea; drop role glob_team").await;
    cluster
        .all_show("select count(*) from pg_roles where rolname ~ '^glob_(ann|bea|team)'", &["0"])
        .await;
}

/// The role is created immediately before the statement that names it, in the same or an earlier transaction.
#[tokio::test(flavor = "multi_thread")]
async fn a_role_is_replicated_before_the_statements_that_name_it() {
    let cluster = shared().await;
    admin(
        &cluster,
        1,
        "create role glob_owner; create table glob_t (id serial primary key); alter table glob_t owner to glob_owner;
         begin; create role glob_reader; grant select on glob_t to glob_reader; commit;
         create schema glob_s authorization glob_owner",
    )
    .await;
    let look = "select tableowner, has_table_privilege('glob_reader', 'glob_t', 'select'),
        (select nspowner::regrole from pg_namespace where nspname = 'glob_s')
        from pg_tables where tablename = 'glob_t'";
    cluster.all_show(look, &["glob_owner|t|glob_owner"]).await;
    // The owner of an object that only this node has does not affect the other nodes.
    let own = "create type glob_own as (a int); alter type glob_own owner to synapsedb;
               create domain glob_own_d as int; alter domain glob_own_d owner to synapsedb;
               create function glob_own_f() returns int language sql as 'select 1';
               alter function glob_own_f() owner to synapsedb";
    only_here(cluster.node(2), own).await;
    admin(&cluster, 2, "create role glob_heir; reassign owned by glob_owner to glob_heir").await;
    cluster.all_show(look, &["glob_heir|t|glob_heir"]).await;
    admin(&cluster, 2, "drop role glob_owner").await;
    cluster.all_show("select count(*) from pg_roles where rolname = 'glob_owner'", &["0"]).await;
    cluster
        .all_show("select count(*) from synapsedb.quarantine where statement ~ 'glob_'", &["0"])
        .await;
    // Other tests compare the tables as a role that may not read this one.
    admin(&cluster, 2, "drop table glob_t; drop schema glob_s").await;
    let own = "drop type glob_own; drop domain glob_own_d; drop function glob_own_f()";
    only_here(cluster.node(2), own).await;
    cluster.all_show("select to_regclass('glob_t') is null", &["t"]).await;
}

/// Each statement runs before an agent can have processed the previous statement.
#[tokio::test(flavor = "multi_thread")]
async fn an_ownership_change_takes_effect_immediately() {
    let cluster = shared().await;
    admin(
        &cluster,
        1,
        "create role glob_doomed; create role glob_next; grant create on schema public to glob_doomed, glob_next;
         set role glob_doomed; create table glob_kept (id int primary key); create type glob_kind as enum ('a');
         insert into glob_kept values (1); create table glob_gone (id int primary key);
         grant select on glob_kept to synapsedb",
    )
    .await;
    let owners = "select string_agg(tableowner, ' ' order by tablename) from pg_tables
        where tablename ~ '^glob_(kept|gone)'";
    cluster.all_show(owners, &["glob_doomed glob_doomed"]).await;
    let session = cluster.node(1).agent_server().session().await;
    // Removes a role as PostgreSQL's manual describes: no reassigned object is dropped with the old owner.
    for statement in [
        "reassign owned by glob_doomed to glob_next",
        "drop owned by glob_doomed",
        "drop role glob_doomed",
        "set role glob_next",
        "alter table glob_kept add column v text default 'new'",
        "alter type glob_kind rename value 'a' to 'b'",
    ] {
        session.rows(statement).await.unwrap();
    }
    cluster.all_show("select id, v from glob_kept", &["1|new"]).await;
    cluster.all_show("select enum_range(null::glob_kind)", &["{b}"]).await;
    cluster.all_show(owners, &["glob_next glob_next"]).await;
    // An object that the new owner loses immediately is gone on all nodes.
    for statement in [
        "reset role",
        "create role glob_last",
        "alter table glob_kept owner to synapsedb",
        "reassign owned by glob_next to glob_last",
        "drop owned by glob_last",
        "drop owned by glob_next",
        "drop role glob_next, glob_last",
    ] {
        session.rows(statement).await.unwrap();
    }
    cluster.all_show("select to_regclass('glob_gone'), to_regtype('glob_kind')", &["|"]).await;
    cluster.all_show("select id, v from glob_kept", &["1|new"]).await;
    cluster.all_show("select count(*) from pg_roles where rolname = 'glob_next'", &["0"]).await;
    cluster
        .all_show("select count(*) from synapsedb.quarantine where statement ~ 'glob_'", &["0"])
        .await;
    admin(&cluster, 1, "drop table glob_kept").await;
}

/// The agent records what it has published. A change that occurs meanwhile is published too.
#[tokio::test(flavor = "multi_thread")]
async fn changes_made_during_a_scan_are_published() {
    let cluster = shared().await;
    let server = cluster.node(1).agent_server();
    admin(
        &cluster,
        1,
        "create role glob_late; create role glob_later; create table glob_given (id int primary key)",
    )
    .await;
    cluster.all_show("select to_regclass('glob_given') is not null", &["t"]).await;
    for (table, look, first, meanwhile) in [
        ("owned", "tell_owners()", "select", "alter table glob_given owner to glob_later"),
        (
            "global_object",
            "settle_globals(true, false)",
            "alter role glob_late connection limit 5",
            "alter role glob_late connection limit 7",
        ),
    ] {
        let holder = server.session().await;
        let lock = format!("begin; lock table synapsedb.{table} in share row exclusive mode");
        holder.rows(&lock).await.unwrap();
        server.sql(first).await;
        let looking = server.session().await;
        let looks = format!("/* looks */ select synapsedb.{look}");
        let looking = tokio::spawn(async move { looking.rows(&looks).await.map(drop) });
        let waits = "select count(*) from pg_stat_activity where query ~ '^/. looks' and wait_event_type = 'Lock'";
        eventually("the look waits", NOTICED, async || server.shows(waits, &["1"]).await).await;
        // Like REASSIGN OWNED, which fires no trigger.
        let quiet = format!("set session_replication_role = replica; {meanwhile}");
        server.sql(&quiet).await;
        holder.rows("commit").await.unwrap();
        looking.await.unwrap().unwrap();
    }
    cluster.all_show("select rolconnlimit from pg_roles where rolname = 'glob_late'", &["7"]).await;
    cluster
        .all_show(
            "select tableowner from pg_tables where tablename = 'glob_given'",
            &["glob_later"],
        )
        .await;
    admin(&cluster, 1, "drop table glob_given; drop role glob_late, glob_later").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn privileges_tablespaces_and_event_triggers_are_replicated() {
    let cluster = shared().await;
    admin(
        &cluster,
        2,
        "create role glob_guest; grant create on database synapsedb to glob_guest;
         grant set on parameter log_min_messages to glob_guest; comment on database synapsedb is 'ours';
         create function glob_f() returns event_trigger language plpgsql as 'begin end';
         create event trigger glob_e on sql_drop when tag in ('DROP TABLE') execute function glob_f()",
    )
    .await;
    cluster
        .all_show(
            "select has_database_privilege('glob_guest', 'synapsedb', 'create'),
                has_parameter_privilege('glob_guest', 'log_min_messages', 'set'),
                (select shobj_description(oid, 'pg_database') from pg_database where datname = 'synapsedb'),
                (select evttags[1] from pg_event_trigger where evtname = 'glob_e')",
            &["t|t|ours|DROP TABLE"],
        )
        .await;
    admin(
        &cluster,
        1,
        "drop event trigger glob_e; revoke create on database synapsedb from glob_guest",
    )
    .await;
    cluster
        .all_show(
            "select has_database_privilege('glob_guest', 'synapsedb', 'create'),
                (select count(*) from pg_event_trigger where evtname = 'glob_e')",
            &["f|0"],
        )
        .await;
    let server = cluster.node(3).agent_server();
    let session = server.session().await;
    for statement in [
        "set allow_in_place_tablespaces = on",
        "create tablespace glob_fast location ''",
        "create table glob_placed (id int primary key) tablespace glob_fast",
    ] {
        session.rows(statement).await.unwrap();
    }
    let look = "select tablespace from pg_tables where tablename = 'glob_placed'";
    cluster.all_show(look, &["glob_fast"]).await;
    cluster.node(3).sql("drop table glob_placed").await;
    // This OID has no directory, like a tablespace that is being dropped.
    let location = "select synapsedb.tablespace_location(999999999, 'glob_fast') = ''";
    assert_eq!(server.value(location).await, "t");
    server.sql("drop tablespace glob_fast").await;
    cluster
        .all_show("select count(*) from pg_tablespace where spcname = 'glob_fast'", &["0"])
        .await;
}

/// A dropped role stays dropped, and the later of two changes wins.
#[tokio::test(flavor = "multi_thread")]
async fn a_returning_node_does_not_revert_role_changes() {
    let cluster = cluster(3).await;
    admin(&cluster, 1, "create role glob_old; create role glob_both").await;
    cluster
        .all_show(
            "select count(*) from pg_roles where rolname in ('glob_old', 'glob_both')",
            &["2"],
        )
        .await;
    cluster.node(3).stop();
    admin(&cluster, 1, "drop role glob_old; alter role glob_both connection limit 1").await;
    cluster.node(2).server().shows("select 1", &["1"]).await.unwrap();
    cluster.node(3).start();
    cluster.wait_ready().await;
    let look =
        "select string_agg(rolname || rolconnlimit, ' ') from pg_roles where rolname ~ '^glob_'";
    cluster.all_show(look, &["glob_both1"]).await;
    let changed = Instant::now();
    admin(&cluster, 2, "alter role glob_both connection limit 2").await;
    cluster.all_show(look, &["glob_both2"]).await;
    eprintln!("a change of a role was everywhere after {:.1?}", changed.elapsed());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_that_arrives_while_the_previous_change_is_being_applied_is_also_applied() {
    let cluster = crate::cluster(2).await;
    let (first, second) = (cluster.node(1).agent_server(), cluster.node(2).agent_server());
    let limit = "select rolconnlimit from pg_roles where rolname = 'twice'";
    first.sql("create role twice").await;
    cluster.all_show(limit, &["-1"]).await;
    let arrives = async |sql: &str| {
        let told = "select definition from synapsedb.global_object where name = 'twice'";
        let before = second.rows(told).await;
        first.sql(sql).await;
        eventually("it has arrived", NOTICED, async || {
            if second.rows(told).await == before { Err("not yet".to_owned()) } else { Ok(()) }
        })
        .await;
    };
    for (one, other, expected) in [
        ("alter role twice connection limit 5", "alter role twice connection limit 7", "7"),
        ("drop role twice", "create role twice connection limit 9", "9"),
    ] {
        // This session scans in place of the agent, and is blocked when it changes the role.
        let (looking, holder) = (second.session().await, second.session().await);
        looking.rows("select pg_advisory_lock(7305802114)").await.unwrap();
        holder.rows("begin; lock table pg_authid in share mode").await.unwrap();
        arrives(one).await;
        let looks = "/* looks */ select synapsedb.settle_globals(true, true)";
        let looking = tokio::spawn(async move { looking.rows(looks).await.map(drop) });
        let waits = "select count(*) from pg_stat_activity where query ~ '^/. looks' and wait_event_type = 'Lock'";
        eventually("the look waits", NOTICED, async || second.shows(waits, &["1"]).await).await;
        arrives(other).await;
        holder.rows("commit").await.unwrap();
        looking.await.unwrap().unwrap();
        cluster.all_show(limit, &[expected]).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn sessions_that_publish_the_same_roles_do_not_deadlock() {
    let cluster = crate::cluster(1).await;
    let (node, server) = (cluster.node(1), cluster.node(1).agent_server());
    // Otherwise the agent would publish the roles first.
    node.kill_agent();
    let (first, second) = (server.session().await, server.session().await);
    server.sql("create role last_by_name").await;
    first.rows("begin; create table one ()").await.unwrap();
    server.sql("create role first_by_name").await;
    let waiting = tokio::spawn(async move { second.rows("create table two ()").await });
    let waits = "select count(*) from pg_stat_activity where query ~ '^create table two' and wait_event_type = 'Lock'";
    eventually("the second one waits", NOTICED, async || server.shows(waits, &["1"]).await).await;
    first.rows("create table three (); commit").await.unwrap();
    waiting.await.unwrap().unwrap();
}
