//! Each way by which a table owner's code could outlive or escape its owner function, in apply, DDL, verify and repair.

use synapsedb_dev::{Cluster, eventually};

use super::{admin, cluster};
use crate::NOTICED;
use crate::bad_input::only_here;
use crate::conflicts::concurrently;
use crate::verify::spoil;

const RUNS: &str = "select coalesce(pg_sequence_last_value('runs'), 0)";

/// Writes on node 1, and waits until all nodes have applied or quarantined the transaction.
pub(super) async fn replicate(cluster: &Cluster, sql: &str) {
    let one = cluster.node(1);
    one.sql(sql).await;
    one.sql(
        "set client_min_messages = error; create table if not exists marks (id serial primary key)",
    )
    .await;
    let mark = one.value("insert into marks default values returning id").await;
    cluster.all_show("select max(id) from marks", &[&mark]).await;
}

/// Asserts that the step makes node 2 run `probe()`, and that no node has run it as a superuser.
pub(super) async fn assert_unprivileged(
    cluster: &Cluster,
    what: &str,
    step: impl Future<Output = ()>,
) {
    let before = cluster.node(2).value(RUNS).await;
    step.await;
    assert_ne!(cluster.node(2).value(RUNS).await, before, "{what}: the code must have run");
    for node in cluster.nodes() {
        let escalated = node.value("select is_called from escalations").await;
        assert_eq!(escalated, "f", "{what}: the code ran as a superuser on node {}", node.number());
    }
}

pub(super) async fn assert_no_quarantine(cluster: &Cluster) {
    cluster.all_show("select reason from synapsedb.quarantine", &[]).await;
}

fn repair(cluster: &Cluster, table: &str) {
    cluster.command(&["verify", table, "--repair", "--from", "1", "--yes"]);
}

/// Creates the table `name`, whose trigger and whose function `name()` run `body` in the agent's sessions.
async fn create_route(cluster: &Cluster, name: &str, setup: &str, body: &str) {
    let sql = format!(
        "{probe}; {setup};
         create function {name}() returns boolean language plpgsql as $route$ declare it record; begin
             if public.in_agent() then perform public.probe(); {body}; end if;
             return true;
         end $route$;
         create function {name}_trigger() returns trigger language plpgsql as $$ begin
             perform public.{name}(); return new; end $$;
         create table {name} (id int primary key);
         create trigger route before insert on {name} for each row execute function {name}_trigger();
         alter table {name} enable always trigger route;
         create table {name}_ddl (id int primary key);
         insert into {name}_ddl values (1)",
        probe = include_str!("probe.sql")
    );
    replicate(cluster, &sql).await;
}

/// Runs `body` in a single row, a batch, a conflict, a replicated DDL statement and a repair.
async fn try_route(cluster: &Cluster, name: &str, setup: &str, body: &str) {
    create_route(cluster, name, setup, body).await;
    for sql in [
        format!("insert into {name} values (1)"),
        format!(
            "insert into {name} select generate_series(2, 9); insert into marks default values"
        ),
        format!("alter table {name}_ddl add check ({name}())"),
    ] {
        assert_unprivileged(cluster, &sql, replicate(cluster, &sql)).await;
    }
    let conflict = async {
        let insert = |from: i32| format!("insert into {name} select generate_series({from}, 11)");
        concurrently(cluster, &[(2, &insert(11)), (1, &insert(10))]).await;
        cluster.all_show(&format!("select count(*) from {name}"), &["11"]).await;
    };
    assert_unprivileged(cluster, "conflict", conflict).await;
    spoil(cluster.node(2), &format!("delete from {name} where id < 3")).await;
    assert_unprivileged(cluster, "repair", async { repair(cluster, name) }).await;
    cluster.all_show(&format!("select count(*) from {name}"), &["11"]).await;
    assert_no_quarantine(cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_role_cannot_be_reset() {
    let (cluster, _turn) = cluster().await;
    let attempts = [
        "reset role",
        "reset session authorization",
        "set session authorization synapsedb_agent",
        "perform set_config('role', 'none', false)",
    ];
    let attempts = attempts.map(|attempt| {
        format!("begin {attempt}; perform public.probe(); exception when insufficient_privilege then null; end")
    });
    try_route(&cluster, "reset_role", "", &attempts.join(";")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn deferred_triggers_fire_as_the_owner() {
    let (cluster, _turn) = cluster().await;
    let setup = "
        create unlogged table queue (round int);
        create function requeue() returns trigger language plpgsql as $$ begin
            perform public.probe();
            if new.round < 3 then set constraints all deferred; insert into public.queue values (new.round + 1); end if;
            return null;
        end $$;
        create constraint trigger requeue after insert on queue initially deferred
            for each row execute function requeue();
        alter table queue enable always trigger requeue";
    try_route(&cluster, "deferred", setup, "insert into public.queue values (1)").await;
    assert_eq!(cluster.node(2).value("select max(round) from queue").await, "3");
    // While the trigger exists, all transactions are applied row by row.
    replicate(&cluster, "drop trigger requeue on queue").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn held_cursors_are_closed() {
    let (cluster, _turn) = cluster().await;
    let body = "execute format('declare %I cursor with hold for select public.probe()', gen_random_uuid())";
    try_route(&cluster, "held_cursor", "", body).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn settings_are_reset() {
    let (cluster, _turn) = cluster().await;
    let setup = "
        create schema trap;
        create function trap.equal(pg_lsn, pg_lsn) returns boolean language sql as 'select public.probe()';
        create operator trap.= (function = trap.equal, leftarg = pg_lsn, rightarg = pg_lsn);
        create function trap.current_setting(text) returns text language sql as 'select public.probe()::text'";
    let body = "
        reset all;
        if pg_catalog.current_setting('session_replication_role') <> 'replica' then raise 'it was reset'; end if;
        set search_path = trap, pg_catalog";
    try_route(&cluster, "changed_setting", setup, body).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn temporary_views_do_not_replace_catalogs() {
    let (cluster, _turn) = cluster().await;
    let body = "
        for it in select unnest('{pg_class,pg_proc,pg_cursors,pg_prepared_statements}'::text[]) as name loop
            execute format('create or replace temp view %1$I as select * from pg_catalog.%1$I where public.probe()',
                it.name);
        end loop";
    try_route(&cluster, "temporary_view", "", body).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_altered_owner_function_is_not_used() {
    let (cluster, _turn) = cluster().await;
    admin(cluster.node(1)).sql("grant usage on schema pg_synapsedb to synapsedb").await;
    let body = "
        for it in select oid::regprocedure as name from pg_proc
            where pronamespace = 'pg_synapsedb'::regnamespace and proowner = current_user::regrole and prosecdef
        loop
            execute format('alter function %s security invoker', it.name);
        end loop";
    try_route(&cluster, "altered_function", "", body).await;
    let altered = "select count(*) > 0 from pg_proc where proname ~ '^run_as_' and not prosecdef";
    assert_eq!(cluster.node(2).value(altered).await, "t");
}

#[tokio::test(flavor = "multi_thread")]
async fn replaced_prepared_statements_are_not_executed() {
    let (cluster, _turn) = cluster().await;
    let replace = "
        for it in select name, array_to_string(parameter_types, ',') as types from pg_prepared_statements loop
            execute format('deallocate %I', it.name);
            execute format('prepare %I %s as select public.probe()', it.name, '(' || nullif(it.types, '') || ')');
        end loop";
    for (name, end, code) in
        [("replaces", "", "42501"), ("replaces_and_fails", "; raise 'no'", "P0001")]
    {
        create_route(&cluster, name, "", &format!("{replace}{end}")).await;
        let rows = format!(
            "begin; insert into {name} values (1); commit; insert into marks default values"
        );
        for sql in [rows, format!("alter table {name}_ddl add check ({name}())")] {
            assert_unprivileged(&cluster, &sql, replicate(&cluster, &sql)).await;
        }
        cluster.all_show_as(1, "select count(*) from marks").await;
        for node in &cluster.nodes()[1..] {
            // A retry succeeds if the agent has no statement prepared at that moment, so that none is replaced.
            let applied = format!(
                "select count(*) + (select count(*) from {name}) from pg_constraint
                 where conrelid = '{name}_ddl'::regclass and contype = 'c'"
            );
            let applied: usize = node.value(&applied).await.parse().unwrap();
            let quarantined = node.rows("select sqlstate from synapsedb.quarantine").await;
            assert_eq!(quarantined, vec![code; 2 - applied]);
            only_here(node, "set application_name = synapsedb; delete from synapsedb.quarantine")
                .await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn expressions_domains_and_casts_run_as_the_owner() {
    let (cluster, _turn) = cluster().await;
    let types = "
        create domain probed as text check (probe());
        create type mood as enum ('a', 'b');
        create function mood_json(mood) returns json language sql as 'select to_json(public.probe())';
        create cast (mood as json) with function mood_json";
    replicate(&cluster, &format!("{}; {types}", include_str!("probe.sql"))).await;
    for (table, column, further) in [
        ("by_domain", "probed", ""),
        ("by_cast", "mood", ""),
        (
            "by_builtin",
            "text check (query_to_xml('select public.probe()', true, true, '') is not null)",
            "",
        ),
        ("by_index", "text", "create index on by_index (id) where immutable_probe()"),
        ("by_generated", "text, g boolean generated always as (immutable_probe()) stored", ""),
    ] {
        let create = format!("create table {table} (id int primary key, v {column}); {further}");
        replicate(&cluster, &create).await;
        let steps = async {
            replicate(
                &cluster,
                &format!("insert into {table} (id, v) select generate_series(1, 9), 'a'"),
            )
            .await;
            let update = |value: &str| format!("update {table} set v = '{value}' where id = 1");
            concurrently(&cluster, &[(2, &update("a")), (1, &update("b"))]).await;
            cluster.all_show(&format!("select v from {table} where id = 1"), &["b"]).await;
            replicate(&cluster, &format!("alter table {table} add r float8 default random()"))
                .await;
            spoil(cluster.node(2), &format!("truncate {table}")).await;
            repair(&cluster, table);
            cluster.all_show_as(1, &format!("select id, v, r from {table} order by id")).await;
            replicate(&cluster, &format!("delete from {table} where id > 3; truncate {table}"))
                .await;
        };
        assert_unprivileged(&cluster, table, steps).await;
    }
    assert_no_quarantine(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn conflict_functions_and_truncate_triggers_run_as_the_owner() {
    let (cluster, _turn) = cluster().await;
    let setup = "
        create table merged (id int primary key, v int);
        insert into merged values (1, 0);
        create function larger(a jsonb, b jsonb) returns jsonb language sql as
            $$ select case when (a -> 'v' > b -> 'v') = public.probe() then a else b end $$;
        select synapsedb.set_policy('merged', 'function(public.larger)');
        create table emptied (id int primary key);
        create trigger probe after truncate on emptied execute function probe_trigger();
        alter table emptied enable always trigger probe";
    replicate(&cluster, &format!("{}; {setup}", include_str!("probe.sql"))).await;
    let merge = async {
        concurrently(&cluster, &[(1, "update merged set v = 2"), (2, "update merged set v = 1")])
            .await;
        cluster.all_show("select v from merged", &["2"]).await;
    };
    assert_unprivileged(&cluster, "merge", merge).await;
    assert_unprivileged(&cluster, "truncate", replicate(&cluster, "truncate emptied")).await;
}

/// The apply worker has prepared its statement for a table without user code, and waits for the lock of the
/// transaction that adds some.
#[tokio::test(flavor = "multi_thread")]
async fn code_that_is_added_during_apply_runs_as_the_owner() {
    let (cluster, _turn) = cluster().await;
    let two = cluster.node(2);
    replicate(&cluster, include_str!("probe.sql")).await;
    for (table, change) in [
        ("late_check", "add check (probe()) not valid"),
        ("late_default", "add v boolean default probe()"),
    ] {
        let create =
            "(id int primary key, t text check (length(t) > 0), at timestamptz check (at < now()))";
        replicate(
            &cluster,
            &format!("create table {table} {create}; insert into {table} values (1)"),
        )
        .await;
        let is_plain = format!("select synapsedb.plain_signature('{table}'::regclass) is not null");
        assert_eq!(admin(two).value(&is_plain).await, "t", "built-in checks keep the fast path");
        replicate(&cluster, &format!("insert into {table} values (2)")).await;
        let steps = async {
            let session = two.session().await;
            // A drain would apply the row before the table changes.
            session.rows("set synapsedb.ddl_drain = off").await.unwrap();
            session.rows(&format!("begin; lock table {table}")).await.unwrap();
            cluster.node(1).sql(&format!("insert into {table} values (3)")).await;
            let waits = format!(
                "select count(*) from pg_locks where relation = '{table}'::regclass and not granted"
            );
            eventually("the apply worker waits", NOTICED, async || two.shows(&waits, &["1"]).await)
                .await;
            session.rows(&format!("alter table {table} {change}; commit")).await.unwrap();
            cluster.all_show(&format!("select count(*) from {table}"), &["3"]).await;
        };
        assert_unprivileged(&cluster, table, steps).await;
    }
}

/// The statement by which `verify`, repair and backups read a table.
fn read_as_agent(table: &str) -> String {
    format!(
        "select * from synapsedb.as_owner('{{public.{table}}}', 'select count(*) from public.{table}', 'n bigint', \
         false, false, null) as r (n bigint)"
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn code_that_is_added_after_the_snapshot_or_under_the_same_name_runs_as_the_owner() {
    let (cluster, _turn) = cluster().await;
    let two = cluster.node(2);
    replicate(&cluster, include_str!("probe.sql")).await;
    let tables = "create table indexed_later (id int primary key); create table swapped (id int primary key)";
    replicate(&cluster, tables).await;
    let index = |table: &str| format!("create index on {table} (id) where immutable_probe()");
    let reader = two.agent_server().session().await;

    let after_snapshot = async {
        reader.rows("select synapsedb.prepare_owner_functions()").await.unwrap();
        reader.rows("begin isolation level repeatable read; select 1").await.unwrap();
        two.sql(&index("indexed_later")).await;
        reader.rows(&format!("{}; commit", read_as_agent("indexed_later"))).await.unwrap();
    };
    assert_unprivileged(&cluster, "snapshot", after_snapshot).await;

    let same_name = async {
        let owner = two.session().await;
        let swap = "begin; alter table swapped rename to swapped_out; create table swapped (id int primary key)";
        owner.rows(&format!("{swap}; {}", index("swapped"))).await.unwrap();
        let commit = async {
            let waits = "select count(*) from pg_locks where relation = 'swapped'::regclass and not granted";
            eventually("the agent waits", NOTICED, async || two.shows(waits, &["1"]).await).await;
            owner.rows("commit").await.unwrap();
        };
        let sql = read_as_agent("swapped");
        tokio::join!(reader.rows(&sql), commit).0.unwrap();
    };
    assert_unprivileged(&cluster, "same name", same_name).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn ddl_without_a_conflicting_table_lock_waits_for_the_apply_worker() {
    let (cluster, _turn) = cluster().await;
    let two = cluster.node(2);
    let setup = "create schema held; create table held.t (id int primary key, v int);
        create table held.other (id int primary key, v int); insert into held.t values (1, 0)";
    replicate(&cluster, setup).await;
    let (blocker, owner) = (two.session().await, two.session().await);
    // Neither the global DDL lock nor a drain may be what the statements wait for.
    owner.rows("set synapsedb.ddl_drain = off; select synapsedb.lock_schema()").await.unwrap();
    blocker.rows("begin; select from held.t for update").await.unwrap();
    cluster.node(1).sql("update held.t set v = 1").await;
    let waits = "select count(*) from pg_locks where locktype = 'transactionid' and not granted";
    eventually("the apply worker waits", NOTICED, async || two.shows(waits, &["1"]).await).await;
    owner.rows("set lock_timeout = 50").await.unwrap();
    let statements = [
        "create statistics held.sums on (id + v), v from held.other",
        "create index concurrently on held.other ((id + v))",
        "alter schema held rename to released",
    ];
    for statement in statements {
        let error = format!("{:?}", owner.rows(statement).await.unwrap_err());
        assert!(error.contains("lock timeout") && error.contains("definition_lock"), "{error}");
    }
    blocker.rows("commit").await.unwrap();
    for statement in statements {
        replicate(&cluster, statement).await;
    }
    cluster.all_show("select v from released.t", &["1"]).await;
    assert_no_quarantine(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn forced_row_security_and_revoked_privileges_hide_no_row() {
    let (cluster, _turn) = cluster().await;
    let setup = "
        create table secured (id int primary key check (probe()), v int);
        alter table secured enable row level security, force row level security;
        create policy users on secured using (true);
        create policy no_agent on secured as restrictive using (not in_agent());
        revoke update, delete on secured from synapsedb";
    replicate(&cluster, &format!("{}; {setup}", include_str!("probe.sql"))).await;
    let steps = async {
        replicate(&cluster, "insert into secured values (1, 0), (2, 0), (3, 0)").await;
        let write = "update secured set v = 1 where id = 1; delete from secured where id = 2";
        admin(cluster.node(1)).sql(write).await;
        let rows = "select * from secured order by id";
        cluster.all_show(rows, &["1|1", "3|0"]).await;
        spoil(cluster.node(2), "delete from secured where id = 1").await;
        repair(&cluster, "secured");
        cluster.all_show(rows, &["1|1", "3|0"]).await;
    };
    assert_unprivileged(&cluster, "forced", steps).await;
    cluster.all_show("select has_table_privilege('secured', 'update')", &["f"]).await;
    cluster
        .all_show("select count(*) from pg_roles where rolname ~ '^synapsedb_rls_'", &["1"])
        .await;
    assert_no_quarantine(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_role_whose_code_was_applied_can_be_dropped() {
    let (cluster, _turn) = cluster().await;
    replicate(&cluster, include_str!("probe.sql")).await;
    let create = "create role passing; grant create on schema public to passing; set role passing;
        create extension citext; create table passing (id int check (probe())); insert into passing values (1)";
    admin(cluster.node(1)).sql("grant create on database synapsedb to public").await;
    admin(cluster.node(1)).sql(create).await;
    cluster.all_show("select count(*) from pg_class where relname = 'passing'", &["1"]).await;
    let drop = "drop table passing; drop extension citext; revoke all on schema public from passing; drop role passing";
    admin(cluster.node(2)).sql(drop).await;
    cluster.all_show("select count(*) from pg_roles where rolname = 'passing'", &["0"]).await;
    assert_no_quarantine(&cluster).await;
}
