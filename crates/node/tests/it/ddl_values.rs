//! DDL that computes values leaves all nodes equal, or is rejected, or causes a warning.

use crate::not_replicated::psql;
use crate::privileges::admin;
use crate::{binary, shared};

const SENDS_ROWS: &str = "create procedure sends_rows(expected boolean, statement text) language plpgsql as $$
    declare
        before constant bigint := pg_stat_get_xact_tuples_inserted('synapsedb.ddl'::regclass);
    begin
        execute statement;
        assert expected = (pg_stat_get_xact_tuples_inserted('synapsedb.ddl'::regclass) > before + 1);
    end $$";

/// The definitions and rows of all cases, and their quarantined changes.
const CONTENTS: &str = "
    select oid::regclass::text, synapsedb.object_definition(tableoid, oid)::text, case relkind when 'r' then
        md5(query_to_xml(format('select x::text from only %s x order by 1', oid::regclass), true, true, '')::text) end
    from pg_class where relkind in ('r', 'p', 'v', 'm') and relnamespace::regnamespace::text ~ '^computed_'
    union all
    select proname::text, pg_get_function_arguments(oid), null from pg_proc where proname = 'live'
    union all
    select typname::text, synapsedb.object_definition(tableoid, oid)::text, null from pg_type where typname = 'past'
    union all
    select kind, statement, reason from synapsedb.quarantine
    where concat(schema_name, encode(message, 'escape')) ~ 'computed_' order by 1";

#[tokio::test(flavor = "multi_thread")]
async fn computed_values_are_equal_on_all_nodes() {
    let cluster = shared().await;
    let session = cluster.node(1).session().await;
    // This changes how the triggers appear in the call stack.
    session.rows("set quote_all_identifiers = on").await.unwrap();
    session.rows(SENDS_ROWS).await.unwrap();
    for case in include_str!("ddl_values.sql").replace("\n    ", " ").split("\n\n-- ").skip(1) {
        let (name, queries) = case.split_once('\n').unwrap();
        let schema =
            format!("create schema computed_{name}; set search_path = computed_{name}, public");
        for query in [schema.as_str()].into_iter().chain(queries.lines()) {
            let query = match query.strip_prefix('!').and_then(|rest| rest.split_once(' ')) {
                Some((code, query)) => format!(
                    "do $t$ begin execute $q${query}$q$; assert false; exception when sqlstate '{code}' then end $t$"
                ),
                None => query.to_owned(),
            };
            session.rows(&query).await.unwrap_or_else(|error| panic!("{query}: {error:#}"));
        }
        session.rows("create table finished (id int primary key)").await.unwrap();
        cluster.all_show(&format!("select count(*) from computed_{name}.finished"), &["0"]).await;
    }
    let expected = cluster.node(1).agent_server().rows(CONTENTS).await;
    for node in cluster.nodes() {
        assert_eq!(node.agent_server().rows(CONTENTS).await, expected);
    }
    // Other tests compare all tables of this cluster, and do not expect forced row security.
    session.rows("drop schema computed_functions cascade").await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn replica_role_ddl_is_replicated_from_endpoints_only() {
    let cluster = shared().await;
    let direct = admin(cluster.node(2));
    let mut endpoint = cluster.write_endpoint();
    (endpoint.user, endpoint.password) = (direct.user.clone(), direct.password.clone());
    let migration = "reset all; set session_replication_role = replica;
        create table replica_role (v int, gone int); insert into replica_role values (1), (2);
        grant all on replica_role to public; create index on replica_role (v);
        alter table replica_role alter v type float8 using random(), drop gone;
        create table replica_role_gone (); drop table replica_role_gone";
    let output = psql(&endpoint, migration);
    assert!(!output.contains("not replicated") && !output.contains("ERROR"), "{output}");
    let relations = "select relname from pg_class where relname ~ '^replica_role' order by 1";
    cluster.all_show(relations, &["replica_role", "replica_role_v_idx"]).await;
    cluster.all_show_as(1, "select * from replica_role order by 1").await;

    // The definition lock would stop the apply workers until the commit.
    let types = "set session_replication_role = replica; begin;
        create domain replica_role_code as int; alter domain replica_role_code set default 1;
        select count(*) from pg_locks
        where pid = pg_backend_pid() and relation = 'synapsedb.definition_lock'::regclass and mode = 'ExclusiveLock';
        rollback";
    assert_eq!(endpoint.rows(types).await, ["0"]);

    // The agent's functions set the same role for their local DDL.
    endpoint
        .sql(
            "set session_replication_role = replica;
             select synapsedb.run_locally('create view public.replica_role_agent as select')",
        )
        .await;
    let repair = "set session_replication_role = replica; create view replica_role_local as select";
    assert!(psql(&direct, repair).contains("WARNING:  CREATE VIEW is not replicated"));
    for server in [&endpoint, &direct] {
        server.sql("insert into replica_role values (0)").await;
    }
    cluster.all_show("select count(*) from replica_role", &["4"]).await;
    let mut views = Vec::new();
    for node in cluster.nodes() {
        views.extend(
            node.rows("select viewname from pg_views where viewname ~ '^replica_role'").await,
        );
        let cleanup = "set session_replication_role = replica;
            drop view if exists replica_role_agent, replica_role_local";
        admin(node).sql(cleanup).await;
    }
    views.sort();
    assert_eq!(views, ["replica_role_agent", "replica_role_local"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn unstable_expressions_cause_a_warning_and_a_finding() {
    let cluster = shared().await;
    let server = cluster.node(1).server();
    for (warnings, sql) in [
        (0, "create schema unstable"),
        (
            0,
            "create table unstable.t (at timestamptz default now(), day date check (day = at::date))",
        ),
        (
            0,
            "create function unstable.f(date) returns bigint immutable return (select count(*) from unstable.t)",
        ),
        (2, "create table unstable.u (day date check (day >= current_date), check (random() < 2))"),
        (1, "create domain unstable.future as timestamptz check (value > now())"),
        (1, "alter table unstable.u add check (unstable.f(day) = 0)"),
        (1, "create index on unstable.u (unstable.f(day))"),
        (0, "create materialized view unstable.m as select now()"),
    ] {
        let output = psql(server, sql);
        let count = output.matches("DETAIL:  The expression can have another result").count();
        assert_eq!(count, warnings, "{sql}: {output}");
    }
    let doctor = binary().run(&["doctor", "--data", cluster.data().to_str().unwrap()]);
    let findings = String::from_utf8(doctor.stdout).unwrap();
    assert!(findings.contains("future_check of domain unstable.future calls now()"), "{findings}");
    assert!(!findings.contains("t_check on table unstable.t"), "{findings}");
    server.sql("drop schema unstable cascade").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn ddl_of_an_event_trigger_follows_its_statement() {
    let cluster = shared().await;
    let sql = "create function ensure_rls() returns event_trigger language plpgsql as $$
            begin alter table if exists secured enable row level security; end $$;
        create event trigger ensure_rls on ddl_command_end when tag in ('CREATE TABLE') execute function ensure_rls();
        create table secured (id int primary key); grant all on secured to public; drop event trigger ensure_rls";
    admin(cluster.node(1)).sql(sql).await;
    cluster.all_show("select relrowsecurity from pg_class where relname = 'secured'", &["t"]).await;
    let sql = "create function on_drop() returns event_trigger language plpgsql as $$
            begin drop table if exists secured_history; end $$;
        create event trigger trg_on_drop on sql_drop execute function on_drop();
        drop table secured; drop event trigger trg_on_drop";
    admin(cluster.node(1)).sql(sql).await;
    cluster.all_show("select to_regclass('secured')", &[""]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn generated_index_names_and_dropped_regclass_values_cause_no_difference() {
    let cluster = shared().await;
    let node = cluster.node(1);
    node.sql(
        "create table named (id int primary key, r regclass); create temp table named_temporary ();
        create table named_gone (); insert into named values (1, 'named_gone'), (2, 'named_gone')",
    )
    .await;
    node.server().try_rows("create unique index concurrently on named (r)").await.unwrap_err();
    node.sql("create index on named (r); drop index named_r_idx; drop table named_gone").await;
    let names = "select relname from pg_class where relname ~ '^named_(r|gone)'";
    cluster.all_show(names, &["named_r_idx1"]).await;
    cluster.command(&["verify", "named"]);
    node.sql("drop table named").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn changes_to_types_and_functions_wait_for_open_writes() {
    let cluster = shared().await;
    let (writer, other) = (cluster.node(1).session().await, cluster.node(1).session().await);
    let function =
        "create or replace function open_gross(int) returns int language sql immutable return $1";
    let table = "create type open_state as enum ('new');
        create table open_write (id int primary key, s open_state, g int generated always as (open_gross(id)) stored)";
    for sql in [function, table, "begin; insert into open_write values (1, 'new')"] {
        writer.rows(sql).await.unwrap();
    }
    other.rows("set lock_timeout = '2s'").await.unwrap();
    for sql in ["alter type open_state rename value 'new' to 'pending'", function] {
        assert_eq!(other.rows(sql).await.unwrap_err().code().unwrap().code(), "55P03");
    }
    writer.rows("commit").await.unwrap();
    cluster.all_show("table open_write", &["1|new|1"]).await;
}
