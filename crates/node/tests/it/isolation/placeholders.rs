//! A custom parameter exists for a client exactly if that client has set it.

use super::Pool;
use crate::router_transparency::script::{
    Part, Step, bind, bind_to, execute, parse, q, run, sync, x,
};
use crate::router_transparency::wire::Wire;

const EXISTS: &str = "select current_setting('app.tenant', true) is not null";
const SETUP: &str =
    "create table audit (actor text default coalesce(current_setting('app.tenant', true), 'none'));
    grant all on audit to public;
    create function set_tenant(sets boolean) returns void language plpgsql
        as $$ begin if sets then perform set_config('app.tenant', 'x', true); end if; end $$;
    create function log_in(sets boolean) returns text language sql
        as $$ select set_config('app.tenant', 'x', false) where sets $$;
    create function as_tenant() returns int language sql set app.tenant = x as 'select 1'";

fn set_by_bind() -> Step {
    let sql = "select set_config($1, 'x', true)";
    x([parse("", sql), bind("", &["App.Tenant"]), execute("", 0), sync()])
}

/// An invalid Parse, and a Query that therefore gets no response.
fn skipped_query() -> Part {
    let mut part = parse("", "selec");
    part.0.extend(q("select 1").into_bytes());
    part
}

/// A pipeline in the extended protocol, with a Sync after each list of statements.
fn batches(lists: &[&[&str]]) -> Step {
    let messages = |sql: &&str| [parse("", sql), bind("", &[]), execute("", 0)];
    x(lists.iter().flat_map(|list| list.iter().flat_map(messages).chain([sync()])))
}

/// Runs each step in the session with that number, and compares the responses with those of direct connections.
async fn compare(pool: &Pool, steps: &[(usize, &Step)]) {
    let mut responses = Vec::new();
    for server in [&pool.direct(), &pool.endpoint] {
        let mut clients = [Wire::login(server, &[]).await.0, Wire::login(server, &[]).await.0];
        let mut lines = Vec::new();
        for (client, step) in steps {
            lines.push((*client, step.on(&mut clients[*client]).await));
        }
        responses.push(lines);
    }
    assert_eq!(responses[1], responses[0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_parameter_exists_only_for_the_client_that_has_set_it() {
    let pool = Pool::new("created_parameters", SETUP).await;
    let exists = q(EXISTS);
    for setter in [
        q("set app.tenant = x"),
        q("set app.tenant = x; reset all"),
        q("reset app.tenant"),
        q("begin; set local app.tenant = x; commit"),
        q("begin; set app.tenant = x; rollback"),
        q("select set_config('app.tenant', 'x', true)"),
        q("select set_tenant(true)"),
        q("select set_tenant(false)"),
        q("select as_tenant()"),
        q("do $$ begin set local app.tenant = x; end $$"),
        set_by_bind(),
        x([parse("", "select set_config('app.tenant', 'x', true)"), sync()]),
    ] {
        compare(&pool, &[(0, &setter), (1, &exists), (0, &exists), (1, &exists)]).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_does_not_see_the_custom_parameter_of_another_client() {
    let pool = Pool::new("foreign_parameters", SETUP).await;
    let (setter, end) = (q("set app.tenant = x"), q("rollback"));
    let insert = "insert into audit default values returning actor, current_setting('work_mem')";
    let (begin, local) =
        (q("begin isolation level repeatable read"), q("set local work_mem = '7MB'"));
    for requests in [
        vec![q("show app.tenant")],
        vec![x([parse("s", "show app.tenant"), sync()])],
        vec![q("set seed = 0.5"), q(insert)],
        vec![q("select set_config('app.tenant', 'x', true) where false"), q(insert)],
        vec![x([parse("", "set app.tenant = x"), bind("", &[]), sync()]), q(insert)],
        vec![
            q("begin"),
            x([parse("", "set work_mem = '7MB'"), bind_to("p", "", &[]), execute("p", 0), sync()]),
            q(insert),
            x([execute("p", 0), sync()]),
        ],
        vec![q("listen jobs"), q("begin"), q(insert)],
        vec![batches(&[&["set work_mem = '7MB'", "begin"]]), q(insert)],
        vec![
            begin,
            local,
            q("savepoint s"),
            q(insert),
            q("rollback to s"),
            q("show transaction_isolation"),
        ],
        vec![q("begin"), q("set local app.other = x"), q(insert), q("show app.other")],
        vec![q("begin"), q("select set_config('app.other', 'x', true)"), q(insert)],
        vec![q("begin"), x([parse("s", insert), sync()]), run("s", &[])],
        vec![batches(&[&["begin", insert]])],
        vec![batches(&[&["begin"], &[insert]])],
        vec![batches(&[&["begin"]]), q("selec"), q(insert), x([execute("", 0), sync()])],
        vec![batches(&[&["begin"]]), x([execute("", 0), parse("", "show app.tenant"), sync()])],
        vec![q("begin"), q(""), q("-- ping"), q(";"), q(insert)],
        vec![q("begin"), q("commit; begin"), q(insert)],
        vec![q("begin"), q("commit and chain"), q(insert)],
        vec![q("begin"), q("savepoint s"), q("set work_mem = none"), q("rollback to s"), q(insert)],
    ] {
        let steps = Vec::from_iter(requests.iter().map(|step| (1, step)));
        compare(&pool, &[&[(0, &setter)], &steps[..], &[(1, &end)]].concat()).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_request_does_not_adopt_another_clients_parameter() {
    let pool = Pool::new("failed_parameters", SETUP).await;
    let (set, invalid) = ("set app.tenant = x", "set work_mem = none");
    let (setter, exists) = (q(set), q(EXISTS));
    let failed_block = || vec![q("begin isolation level repeatable read"), q(invalid)];
    let mut cases = vec![
        vec![q("set app.tenant =")],
        vec![q(&format!("{invalid}; {set}"))],
        vec![q(&format!("{set}; {invalid}"))],
        vec![q(&format!("{set}; commit; {invalid}")), q("show app.tenant")],
        vec![batches(&[&[invalid, set], &[EXISTS]])],
        vec![batches(&[&[invalid, set, EXISTS], &[EXISTS]])],
        vec![batches(&[&[set, invalid], &[EXISTS]])],
        vec![x([
            parse("", "select set_config('app.tenant', 'x', true)"),
            bind("", &[]),
            execute("", 1),
            parse("", "selec"),
            sync(),
        ])],
        vec![x([
            parse("", set),
            bind("", &[]),
            execute("", 0),
            skipped_query(),
            parse("", "select 2"),
            sync(),
        ])],
        vec![q("begin"), batches(&[&[invalid, "commit"]]), batches(&[&["rollback", EXISTS]])],
    ];
    for next in [EXISTS, set] {
        let skipped = [parse("", "selec"), parse("", set), bind("", &[]), execute("", 0)];
        let rest = [skipped_query(), sync(), Part(q(next).into_bytes())];
        let pipeline = x(skipped.into_iter().chain(rest));
        cases.push(vec![pipeline, q("show app.tenant")]);
    }
    for requests in [
        vec![q(set), q("rollback")],
        vec![q("select log_in(true)"), q("rollback")],
        vec![q(&format!("rollback; {EXISTS}"))],
        vec![batches(&[&[EXISTS], &["rollback"], &[EXISTS]])],
        vec![q("rollback and chain"), q(EXISTS), q("show transaction_isolation"), q("commit")],
    ] {
        cases.push(failed_block().into_iter().chain(requests).collect());
    }
    for requests in cases {
        let steps = Vec::from_iter(requests.iter().map(|step| (1, step)));
        compare(&pool, &[&[(0, &setter)], &steps[..], &[(1, &exists)]].concat()).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn saving_the_settings_does_not_adopt_another_clients_parameter() {
    let pool = Pool::new("adopted_parameters", SETUP).await;
    let (attempt, setter, exists) =
        (q("select log_in(false)"), q("select log_in(true)"), q(EXISTS));
    for unrelated in [q("set work_mem = '7MB'"), q("set app.other = x")] {
        compare(&pool, &[(1, &attempt), (0, &setter), (1, &unrelated), (1, &exists)]).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn new_clients_that_first_set_the_same_parameters_share_a_connection() {
    let pool = Pool::new("same_parameters", SETUP).await;
    let query = || q("select pid from pg_stat_activity where xact_start = now()");
    let (other, both) =
        ("set local app.other = x", "set local app.other = x; set local app.tenant = x");
    let mut processes = std::collections::BTreeSet::new();
    for requests in [
        vec![q("set app.tenant = x"), q("select set_config('app.other', 'x', false)"), query()],
        vec![q("begin"), q("set local app.tenant = x"), q(other), query(), q("commit")],
        vec![q("begin"), q(other), set_by_bind(), query(), q("commit")],
        vec![batches(&[&["begin", other]]), q(both), query(), q("commit")],
    ] {
        for _ in 0..3 {
            let mut client = pool.client().await;
            for step in &requests {
                let lines = step.on(&mut client).await.into_iter();
                processes.extend(lines.filter(|line| line.starts_with("D ") && line != "D x"));
            }
        }
    }
    assert_eq!(processes.len(), 1, "{processes:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn parameters_with_a_default_or_of_an_extension_do_not_separate_clients() {
    let pool =
        Pool::new("default_parameter", "alter database default_parameter set app.tenant = ''")
            .await;
    let (mut setter, mut other) = (pool.client().await, pool.client().await);
    setter
        .value("do $$ begin end $$; set app.tenant = x; set plpgsql.print_strict_params = on")
        .await;
    assert_eq!(other.value(super::PID).await, setter.value(super::PID).await);
}
