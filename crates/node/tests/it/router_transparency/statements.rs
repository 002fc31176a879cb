//! Prepared statements and portals.

use super::script::{
    bind, bind_to, close, describe, execute, parse, q, raw, run, same, sync, until, x,
};

#[tokio::test(flavor = "multi_thread")]
async fn statements_prepared_by_the_protocol_are_kept() {
    same(
        "by_protocol",
        &[],
        &[
            x([parse("s1", "select v || $1 from items where id = $2"), sync()])
                .shows(&["1", "Z I"]),
            run("s1", &["!", "1"]).shows(&["2", "D one!", "C SELECT 1"]),
            x([describe(b'S', "s1"), sync()]).shows(&["t 25,23"]),
            q("begin"),
            run("s1", &["?", "1"]).shows(&["D one?"]),
            q("commit"),
            // The statement name is already in use.
            x([parse("s1", "select 2"), sync()]),
            run("s1", &["!", "1"]).shows(&["D one!"]),
            x([close(b'S', "s1"), parse("s1", "select 'again'"), sync()]).shows(&["3", "1"]),
            run("s1", &[]).shows(&["D again"]),
            run("no_such", &[]),
            x([describe(b'S', "no_such"), sync()]),
            x([close(b'S', "no_such"), sync()]).shows(&["3"]),
            // A statement that is refused does not exist afterwards.
            x([parse("bad", "selec 1"), sync()]),
            run("bad", &[]),
            // A statement prepared in a transaction that is rolled back remains, as in PostgreSQL.
            q("begin"),
            x([parse("inside", "select 'inside'"), sync()]),
            q("rollback"),
            run("inside", &[]).shows(&["D inside"]),
        ],
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_unnamed_statement_is_kept() {
    same(
        "unnamed",
        &[],
        &[
            x([parse("", "select $1::int + 1"), sync()]),
            run("", &["1"]).shows(&["D 2"]),
            run("", &["2"]).shows(&["D 3"]),
            x([describe(b'S', ""), sync()]).shows(&["t 23"]),
            // A simple query destroys the unnamed statement.
            q("select 1"),
            run("", &["3"]),
            x([parse("", "select 1"), bind("", &[]), describe(b'P', ""), execute("", 0), sync()])
                .shows(&["1", "2", "D 1", "C SELECT 1"]),
            // A failed Parse leaves no unnamed statement.
            x([parse("", "selec"), sync()]),
            run("", &[]),
        ],
    )
    .await;
}

/// Some drivers look up a type with a named statement between preparing and executing the unnamed statement.
#[tokio::test(flavor = "multi_thread")]
async fn the_unnamed_statement_is_kept_while_a_named_statement_is_used() {
    let mut steps = Vec::new();
    for length in [10, 1_000, 10_000, 100_000] {
        let long = format!("select $1::int + 1 /* {} */", "long ".repeat(length / 5));
        steps.extend([
            x([parse("", &long), describe(b'S', ""), sync()]),
            x([parse("type", "select 'a type'"), describe(b'S', "type"), sync()]),
            run("type", &[]).shows(&["D a type"]),
            run("", &["1"]).shows(&["D 2"]),
            q("begin"),
            x([parse("", &long), describe(b'S', ""), sync()]),
            run("type", &[]).shows(&["D a type"]),
            run("", &["2"]).shows(&["D 3"]),
            x([close(b'S', "type"), sync()]),
            q("commit"),
        ]);
    }
    same("unnamed_and_another", &[], &steps).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn statements_prepared_by_sql_are_kept() {
    same(
        "by_sql",
        &[],
        &[
            q("prepare p (int) as select $1 + 1"),
            q("execute p (1)").shows(&["D 2"]),
            q("begin; execute p (2); commit").shows(&["D 3"]),
            q("prepare p as select 1"),
            q("select name, from_sql from pg_prepared_statements where from_sql").shows(&["D p|t"]),
            q("deallocate p"),
            q("execute p (1)"),
            q("deallocate no_such"),
        ],
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn deallocate_and_discard_remove_prepared_statements_immediately() {
    let both = || x([parse("s", "select 's'"), parse("t", "select 't'"), sync()]);
    same(
        "deallocate",
        &[],
        &[
            both(),
            q("deallocate all"),
            run("s", &[]),
            both().shows(&["1", "1", "Z I"]),
            q("discard all"),
            run("t", &[]),
            both().shows(&["1", "1", "Z I"]),
            q("discard plans"),
            run("s", &[]).shows(&["D s"]),
            x([parse("", "deallocate all"), bind("", &[]), execute("", 0), sync()]),
            run("s", &[]),
            both().shows(&["1", "1", "Z I"]),
            q("deallocate s"),
            run("s", &[]),
            run("t", &[]).shows(&["D t"]),
        ],
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn sql_execute_runs_statements_prepared_by_the_protocol() {
    same(
        "executed",
        &[],
        &[
            x([parse("q", "select 'by protocol'"), parse("Sum", "select $1::int + $2"), sync()]),
            q("execute q").shows(&["D by protocol"]),
            q("begin; Execute q; commit").shows(&["D by protocol"]),
            q("explain (costs off) execute Q").shows(&["D Result"]),
            q("/* tag */ explain (costs off) execute Q").shows(&["D Result"]),
            q("execute \"Sum\" (40, 2)").shows(&["D 42"]),
            q("create table made as execute q").shows(&["C SELECT 1"]),
            q("execute sum (40, 2)"),
            q("begin"),
            q("select 1/0"),
            q("execute q"),
            q("rollback"),
            run("q", &[]).shows(&["D by protocol"]),
            x([close(b'S', "q"), sync()]),
            q("execute q"),
            // This is more statements than a server connection of the router keeps.
            x([parse("first", "select 'first of many'"), sync()]),
            x((0..220).map(|n| parse(&format!("n{n}"), &format!("select {n}"))).chain([sync()])),
            q("execute first").shows(&["D first of many"]),
            q("begin; execute n0; commit").shows(&["D 0"]),
        ],
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn sql_and_protocol_share_one_name_space() {
    same(
        "name_space",
        &[],
        &[
            q("prepare p (int) as select $1 + 1"),
            run("p", &["5"]).shows(&["D 6"]),
            x([describe(b'S', "p"), sync()]).shows(&["t 23"]),
            x([parse("p", "select 'taken'"), sync()]),
            x([close(b'S', "p"), sync()]).shows(&["3"]),
            q("execute p (1)"),
            x([parse("q", "select 'by protocol'"), sync()]),
            q("prepare q as select 'taken'"),
            q("execute q").shows(&["D by protocol"]),
            q("begin; execute q; commit").shows(&["D by protocol"]),
            q("create table made as execute q").shows(&["C SELECT 1"]),
            q("deallocate q"),
            run("q", &[]),
        ],
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn deallocate_is_recognized_among_other_statements() {
    same(
        "among_others",
        &[],
        &[
            x([parse("s", "select 's'"), parse("t", "select 't'"), sync()]),
            q("begin; deallocate s; rollback"),
            run("s", &[]),
            run("t", &[]).shows(&["D t"]),
            q("select 1/0; deallocate t"),
            run("t", &[]).shows(&["D t"]),
            x([close(b'S', "none"), raw(b'Q', b"select 1/0; deallocate t\0"), sync()]),
            run("t", &[]).shows(&["D t"]),
            x([parse("u", "select 'u'"), parse("v", "select 'v'"), sync()]),
            q("deallocate u; prepare u as select 'new'; execute u; deallocate u; select 1/0; deallocate v")
                .shows(&["D new"]),
            run("u", &[]),
            run("v", &[]).shows(&["D v"]),
            x([parse("drop", "deallocate v"), sync()]),
            q("begin; select 1/0"),
            run("drop", &[]),
            q("rollback"),
            run("v", &[]).shows(&["D v"]),
            run("drop", &[]).shows(&["C DEALLOCATE"]),
            run("drop", &[]),
            run("v", &[]),
            q("begin; deallocate all; select 1/0; commit"),
            q("rollback"),
            run("t", &[]),
        ],
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pg_prepared_statements_lists_only_the_clients_statements() {
    same(
        "view",
        &[],
        &[
            x([parse("s", "select 's'"), parse("t", "select 't'"), sync()]),
            run("s", &[]).shows(&["D s"]),
            x([close(b'S', "t"), sync()]),
            q("select name, statement, from_sql from pg_prepared_statements order by 1")
                .shows(&["D s|select 's'|f"]),
        ],
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_changed_result_type_is_an_error_until_the_statement_is_prepared_again() {
    same(
        "cached_plan",
        &[],
        &[
            x([parse("all", "select * from items"), sync()]),
            run("all", &[]).shows(&["D 1|one"]),
            q("alter table items add column more int default 7"),
            run("all", &[]).shows(&["E S=ERROR C=0A000 M=cached plan must not change result type"]),
            // Drivers then close the statement and prepare it again.
            x([close(b'S', "all"), parse("all", "select * from items"), sync()]),
            run("all", &[]).shows(&["D 1|one|7"]),
            q("alter table items drop column more"),
            x([close(b'S', "all"), sync()]),
            x([parse("other", "select * from items"), sync()]),
            run("other", &[]).shows(&["D 1|one"]),
            q("alter table items alter column v type varchar(20)"),
            x([close(b'S', "other"), parse("other", "select * from items"), sync()]),
            run("other", &[]).shows(&["D 1|one"]),
        ],
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_prepared_statement_follows_the_current_search_path() {
    same(
        "meaning",
        &[],
        &[
            q("create schema a; create schema b"),
            q("create table a.t as select 'a' as v; create table b.t as select 'b' as v"),
            q("set search_path = a"),
            x([parse("t", "select v from t"), sync()]),
            run("t", &[]).shows(&["D a"]),
            q("set search_path = b"),
            run("t", &[]).shows(&["D b"]),
            x([parse("u", "select v from t"), sync()]),
            q("set search_path = a"),
            run("u", &[]).shows(&["D a"]),
        ],
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn portals_last_until_the_end_of_their_transaction() {
    let series = || parse("series", "select generate_series(1, 5)");
    same(
        "portals",
        &[],
        &[
            x([series(), sync()]),
            q("begin"),
            x([bind_to("p", "series", &[]), execute("p", 2), sync()]).shows(&["D 2", "s", "Z T"]),
            x([execute("p", 2), sync()]).shows(&["D 3", "D 4", "s"]),
            x([describe(b'P', "p"), sync()]).shows(&["T generate_series:23"]),
            x([bind_to("p", "series", &[]), sync()]),
            q("rollback"),
            q("begin"),
            x([bind_to("q", "series", &[]), execute("q", 1), sync()]).shows(&["D 1"]),
            q("fetch 2 from q").shows(&["D 2", "D 3"]),
            x([close(b'P', "q"), sync()]).shows(&["3"]),
            x([execute("q", 1), sync()]),
            q("commit"),
            x([bind_to("r", "series", &[]), sync()]).shows(&["2", "Z I"]),
            // The portal's transaction has ended with the Sync.
            x([execute("r", 0), sync()]),
            x([bind_to("", "series", &[]), execute("", 2), sync()]).shows(&["D 2", "s", "Z I"]),
            x([execute("", 2), sync()]),
        ],
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pipelines_stop_at_an_error_until_the_next_sync() {
    same(
        "pipelines",
        &[],
        &[
            x([
                parse("", "insert into items values (10, 'ten')"),
                bind("", &[]),
                execute("", 0),
                parse("", "select 1/0"),
                bind("", &[]),
                execute("", 0),
                parse("", "select 'not run'"),
                bind("", &[]),
                execute("", 0),
                sync(),
                parse("s", "select 'after'"),
                bind("s", &[]),
                execute("", 0),
                sync(),
                bind("s", &[]),
                execute("", 0),
                sync(),
            ])
            .shows(&["C INSERT 0 1", "Z I", "D after", "Z I", "D after", "Z I"]),
            // One transaction until the Sync: the insert is rolled back.
            q("select count(*) from items where id = 10").shows(&["D 0"]),
            x([
                parse("b", "begin"),
                bind("b", &[]),
                execute("", 0),
                sync(),
                parse("", "insert into items values (11, 'eleven')"),
                bind("", &[]),
                execute("", 0),
                sync(),
                parse("c", "commit"),
                bind("c", &[]),
                execute("", 0),
                sync(),
            ])
            .shows(&["C BEGIN", "Z T", "C INSERT 0 1", "Z T", "C COMMIT", "Z I"]),
            q("select count(*) from items where id = 11").shows(&["D 1"]),
            x([sync(), sync(), sync()]).shows(&["Z I", "Z I", "Z I"]),
            // A statement is prepared and first used in one pipeline, after an error earlier in that pipeline.
            x([parse("x", "selec"), parse("y", "select 1"), sync(), bind("y", &[]), sync()]),
        ],
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn flush_returns_responses_without_a_sync() {
    use super::script::raw;
    same(
        "flushes",
        &[],
        &[
            until(b'1', [parse("f", "select 'flushed'"), raw(b'H', b"")]).shows(&["1"]),
            until(b'C', [bind("f", &[]), execute("", 0), raw(b'H', b"")]).shows(&["D flushed"]),
            x([sync()]).shows(&["Z I"]),
            until(b'2', [bind("f", &[]), raw(b'H', b"")]).shows(&["2"]),
            x([execute("", 0), sync()]).shows(&["D flushed", "Z I"]),
        ],
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_can_prepare_more_statements_than_the_pool_caches() {
    let mut steps = Vec::new();
    for batch in 0..4 {
        let names: Vec<_> = (0..150).map(|n| format!("s{}", batch * 150 + n)).collect();
        let mut parts: Vec<_> =
            names.iter().map(|name| parse(name, &format!("select '{name}'"))).collect();
        parts.push(sync());
        steps.push(x(parts));
    }
    for n in [0, 149, 150, 451, 599, 0] {
        steps.push(run(&format!("s{n}"), &[]).shows(&[&format!("D s{n}")]));
    }
    same("many", &[], &steps).await;
}
