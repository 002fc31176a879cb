//! Row locks that transactions take on the rows of other owners.

use std::cell::Cell;
use std::pin::pin;

use futures_util::future::{join, join_all};
use synapsedb_dev::client::words;
use synapsedb_dev::eventually;

use super::{NOTICED, Session, Sharded, attempt, retry, run};

const SETUP: &str = "create table event (k int, id int, n int default 0, primary key (k, id));
    create table ticket (k int, event int, buyer int, primary key (k, buyer),
        foreign key (k, event) references event on delete cascade);
    create table cart (id int primary key, state int default 0);
    create table item (k int primary key, cart int references cart on delete cascade);
    create table job (k int primary key, queue int, priority int);
    create table paused (queue int primary key);
    insert into event select k, id from generate_series(1, 99) k, generate_series(1, 2) id;
    insert into job select k, k % 4, k % 3 from generate_series(1, 60) k;
    create function sell(key int, who int) returns void language plpgsql as $$ begin
        perform from event where k = key and id = 1 for update;
        insert into ticket select key, 1, who where not exists (select from ticket where k = key);
    end $$;
    select synapsedb.distribute(t, 'k') from unnest('{ticket,event,item}'::regclass[]) t";

#[tokio::test(flavor = "multi_thread")]
async fn locks_on_fully_stored_tables_behave_as_on_one_server() {
    let sharded = Sharded::start(SETUP).await;
    histories(&sharded).await;
    a_routine_sells_the_last_seat_once(&sharded).await;
    a_lock_outlasts_a_change_of_its_condition(&sharded).await;
    skip_locked_does_not_apply_to_other_tables(&sharded).await;
    a_waiter_sees_the_commit_of_the_holder(&sharded).await;
    the_writer_of_a_waiting_child_sees_the_updated_parent(&sharded).await;
    a_long_update_commits_by_its_third_attempt(&sharded).await;
    a_range_lock_covers_the_rows_of_its_owner(&sharded).await;
    a_long_prepared_statement_locks_on_the_owner(&sharded).await;
    sharded.assert_agreement().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn locks_on_partially_stored_tables_behave_as_on_one_server() {
    let sharded = Sharded::start(SETUP).await;
    let session = sharded.session().await;
    for table in ["ticket", "event", "job"] {
        retry(&session, &format!("select synapsedb.distribute('{table}', 'k', replicas => 2)"))
            .await;
    }
    let placed = "select count(*), every(state = 'stored') from synapsedb.shard_replicas";
    sharded.cluster.all_show(placed, &["384|t"]).await;
    histories(&sharded).await;
    workers_take_all_jobs_without_waiting(&sharded).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_lock_session_fails_the_commit_and_a_lost_client_releases_its_locks() {
    let sharded = Sharded::start(SETUP).await;
    let ([a, b, _], owner) = (sharded.keys, sharded.cluster.node(sharded.nodes[1]));
    let holder = begin_on(&sharded, a).await;
    run(&holder, &lock(b, 1, "update")).await.unwrap();
    run(&holder, &format!("insert into ticket values ({a}, 1, 1)")).await.unwrap();
    let end = "select pg_terminate_backend(pid, 10000) from pg_stat_activity \
               where application_name = 'synapsedb locks'";
    assert_eq!(owner.agent_server().rows(end).await, ["t"]);
    assert_eq!(run(&holder, "commit").await.unwrap_err().0, "40001");
    assert_eq!(retry(&holder, "select count(*) from ticket").await, ["0"]);

    let holder = begin_on(&sharded, a).await;
    run(&holder, &lock(b, 1, "update")).await.unwrap();
    let writer = sharded.session().await;
    let (sql, leave) = (update(b, 1), async move { drop(holder) });
    assert!(waits_for(&sharded, run(&writer, &sql), leave).await.is_ok());
}

async fn a_long_prepared_statement_locks_on_the_owner(sharded: &Sharded) {
    let (b, holder, writer) = (sharded.keys[1], sharded.session().await, sharded.session().await);
    let sql = format!("/* {} */ {}", "x".repeat(2 << 20), lock(b, 1, "update"));
    run(&holder, "begin").await.unwrap();
    assert_eq!(holder.execute(&sql, &[]).await.unwrap(), 1);
    let commit = async { drop(run(&holder, "commit").await.unwrap()) };
    waits_for(sharded, retry(&writer, &update(b, 1)), commit).await;
    // The router must keep reading such a message after it has obtained a server connection.
    let query = |megabytes: usize| format!("select 1 /* {} */", "x".repeat(megabytes << 20));
    assert_eq!(holder.rows(&query(3)).await.unwrap(), ["1"]);
    let error = holder.rows(&query(17)).await.unwrap_err();
    assert!(words(&error).contains("more than 16 MB"), "{error:?}");
}

async fn histories(sharded: &Sharded) {
    the_last_seat_is_sold_once(sharded).await;
    a_locked_parent_blocks_new_children(sharded).await;
    shared_locks_coexist_and_block_the_owner(sharded).await;
    a_lock_blocks_one_row_until_its_savepoint_is_rolled_back(sharded).await;
    opposite_orders_fail_one_transaction(sharded).await;
    waits_end_like_local_ones(sharded).await;
    a_failed_wait_ends_an_implicit_transaction(sharded).await;
    every_statement_sees_acknowledged_commits(sharded).await;
}

async fn the_last_seat_is_sold_once(sharded: &Sharded) {
    let [a, b, c] = sharded.keys;
    let (first, second) = (begin_on(sharded, a).await, begin_on(sharded, c).await);
    let (sql, count) = (lock(b, 1, "update"), format!("select count(*) from ticket where k = {b}"));
    run(&first, &sql).await.unwrap();
    let sell = async {
        run(&first, &format!("insert into ticket values ({b}, 1, 1)")).await.unwrap();
        run(&first, "commit").await.unwrap();
    };
    if let Err(error) = waits_for(sharded, run(&second, &sql), sell).await {
        // The second transaction yields if the commit needs its copy of the row first.
        assert_eq!(error.0, "40001");
        attempt(&second, &["rollback", "begin", &sql]).await.unwrap();
    }
    assert_eq!(attempt(&second, &[&count, "commit"]).await.unwrap(), ["1"]);
    retry(&first, "delete from ticket").await;
}

async fn a_locked_parent_blocks_new_children(sharded: &Sharded) {
    let ([a, b, c], customer) = (sharded.keys, sharded.session().await);
    retry(&customer, "insert into cart values (1)").await;
    retry(&customer, &format!("insert into event values ({b}, 3)")).await;
    for (parent, child) in [
        ("cart where id = 1".to_owned(), format!("insert into item values ({c}, 1)")),
        (
            format!("event where k = {b} and id = 3"),
            format!("insert into ticket values ({b}, 3, 1)"),
        ),
    ] {
        let cleanup = begin_on(sharded, a).await;
        run(&cleanup, &format!("select from {parent} for update")).await.unwrap();
        let delete = async {
            run(&cleanup, &format!("delete from {parent}")).await.unwrap();
            run(&cleanup, "commit").await.unwrap();
        };
        let inserted = waits_for(sharded, attempt(&customer, &[&child]), delete).await;
        assert_eq!(inserted.unwrap_err().0, "23503", "{child}");
    }
}

async fn shared_locks_coexist_and_block_the_owner(sharded: &Sharded) {
    let [a, b, c] = sharded.keys;
    let (readers, writer) =
        ([begin_on(sharded, a).await, begin_on(sharded, c).await], sharded.session().await);
    for (reader, key) in readers.iter().zip([a, c]) {
        run(reader, &lock(b, 1, "share")).await.unwrap();
        run(reader, &update(key, 1)).await.unwrap();
    }
    let commit = async {
        for reader in &readers {
            run(reader, "commit").await.unwrap();
        }
    };
    waits_for(sharded, run(&writer, &update(b, 1)), commit).await.unwrap();
}

async fn a_lock_blocks_one_row_until_its_savepoint_is_rolled_back(sharded: &Sharded) {
    let ([a, b, _], writer) = (sharded.keys, sharded.session().await);
    let holder = begin_on(sharded, a).await;
    attempt(&holder, &["savepoint s", &lock(b, 1, "update")]).await.unwrap();
    run(&writer, &update(b, 2)).await.unwrap();
    let roll_back = async { drop(run(&holder, "rollback to s").await.unwrap()) };
    waits_for(sharded, run(&writer, &update(b, 1)), roll_back).await.unwrap();
    run(&holder, "commit").await.unwrap();
}

async fn opposite_orders_fail_one_transaction(sharded: &Sharded) {
    let [a, b, c] = sharded.keys;
    let sessions = [begin_on(sharded, a).await, begin_on(sharded, c).await];
    for (session, id) in sessions.iter().zip([1, 2]) {
        run(session, &lock(b, id, "update")).await.unwrap();
    }
    let finish = async |(session, id): (&Session, i32)| {
        let result = run(session, &lock(b, id, "update")).await;
        run(session, "commit").await.unwrap();
        result.err().map(|error| error.0)
    };
    let errors = join_all(sessions.iter().zip([2, 1]).map(finish)).await;
    let errors = Vec::from_iter(errors.into_iter().flatten());
    assert!(errors == ["40001"] || errors == ["40P01"], "{errors:?}");
}

async fn waits_end_like_local_ones(sharded: &Sharded) {
    let [a, b, _] = sharded.keys;
    let (holder, waiter) = (begin_on(sharded, b).await, begin_on(sharded, a).await);
    run(&holder, &lock(b, 1, "update")).await.unwrap();
    attempt(&waiter, &[&lock(b, 2, "update"), "savepoint s"]).await.unwrap();
    for (setting, mode, sqlstate) in [
        ("lock_timeout = 0", "update nowait", "55P03"),
        ("lock_timeout = 50", "update", "55P03"),
        ("statement_timeout = 2000", "update", "57014"),
    ] {
        run(&waiter, &format!("set local {setting}")).await.unwrap();
        assert_eq!(run(&waiter, &lock(b, 1, mode)).await.unwrap_err().0, sqlstate, "{setting}");
        run(&waiter, "rollback to s").await.unwrap();
    }
    assert_eq!(run(&holder, &lock(b, 2, "update nowait")).await.unwrap_err().0, "55P03");
    for session in [holder, waiter] {
        run(&session, "rollback").await.unwrap();
    }
}

async fn a_failed_wait_ends_an_implicit_transaction(sharded: &Sharded) {
    let (b, client) = (sharded.keys[1], sharded.session().await);
    let holder = begin_on(sharded, b).await;
    run(&holder, &lock(b, 1, "update")).await.unwrap();
    let sql = "select from event where k + 0 = $1 for update nowait";
    let error = client.execute(sql, &[&b]).await.unwrap_err();
    assert_eq!(error.code().map(|code| code.code()), Some("55P03"));
    run(&holder, "rollback").await.unwrap();
    assert_eq!(client.execute(sql, &[&b]).await.unwrap(), 2);
}

async fn every_statement_sees_acknowledged_commits(sharded: &Sharded) {
    let ([a, b, _], writer) = (sharded.keys, sharded.session().await);
    let reader = begin_on(sharded, a).await;
    for id in 10..40 {
        retry(&writer, &format!("insert into event values ({b}, {id})")).await;
        let sql = format!("update event set n = 1 where id = {id} returning k");
        assert_eq!(run(&reader, &sql).await.unwrap(), [b.to_string()]);
    }
    run(&reader, "commit").await.unwrap();
}

/// A routine continues after its local lock, so its result stands only if no other buyer has held the lock meanwhile.
async fn a_routine_sells_the_last_seat_once(sharded: &Sharded) {
    let [a, b, _] = sharded.keys;
    let (first, second) = (begin_on(sharded, b).await, begin_on(sharded, a).await);
    run(&first, &format!("select sell({b}, 1)")).await.unwrap();
    let (sell, commit) =
        (format!("select sell({b}, 2)"), async { drop(run(&first, "commit").await.unwrap()) });
    assert_eq!(waits_for(sharded, run(&second, &sell), commit).await.unwrap_err().0, "40001");
    run(&second, "rollback").await.unwrap();
    // Only the repetition of the failed statement takes its locks in advance.
    attempt(&second, &["begin", &format!("delete from event where k = {a} and id < 0")])
        .await
        .unwrap();
    attempt(&first, &[&lock(b, 1, "update nowait")]).await.unwrap();
    attempt(&second, &[&sell, "commit"]).await.unwrap();
    assert_eq!(retry(&second, "select buyer from ticket").await, ["1"]);
}

async fn a_lock_outlasts_a_change_of_its_condition(sharded: &Sharded) {
    let ([a, _, c], customer) = (sharded.keys, sharded.session().await);
    retry(&customer, "insert into cart values (2)").await;
    let holder = begin_on(sharded, a).await;
    let close = "with c as (select id from cart where id = 2 and state = 0 for update) \
                 update cart set state = 1 from c where cart.id = c.id";
    run(&holder, close).await.unwrap();
    let (sql, end) = (format!("insert into item values ({c}, 2)"), run(&holder, "rollback"));
    waits_for(sharded, retry(&customer, &sql), async { drop(end.await) }).await;
}

async fn skip_locked_does_not_apply_to_other_tables(sharded: &Sharded) {
    let [a, b, _] = sharded.keys;
    let (holder, worker) = (begin_on(sharded, b).await, begin_on(sharded, a).await);
    run(&holder, &update(b, 1)).await.unwrap();
    let sql =
        format!("{} and exists (select from job limit 1 for update skip locked)", update(b, 1));
    let end = async { drop(run(&holder, "rollback").await) };
    waits_for(sharded, run(&worker, &sql), end).await.unwrap();
    run(&worker, "rollback").await.unwrap();
}

/// The waiters compete with the apply workers of their nodes, so the histories are repeated.
async fn a_waiter_sees_the_commit_of_the_holder(sharded: &Sharded) {
    let ([a, b, _], session) = (sharded.keys, sharded.session().await);
    let routine = "create function sales(key int) returns bigint language plpgsql as $$ begin
        perform pg_advisory_xact_lock(7); return (select count(*) from ticket where k = key); end $$";
    retry(&session, routine).await;
    retry(&session, "delete from ticket").await;
    for round in 1..=10 {
        let (holder, waiter) = (begin_on(sharded, a).await, begin_on(sharded, b).await);
        let change = format!("update cart set state = {round} where id = 2");
        attempt(&holder, &["select from cart where id = 2 for update", &change]).await.unwrap();
        let read = run(&waiter, "select state from cart where id = 2 for key share");
        match waits_for(sharded, read, async { drop(run(&holder, "commit").await.unwrap()) }).await
        {
            Ok(state) => assert_eq!(state, [round.to_string()]),
            Err(error) => assert_eq!(error.0, "40001"),
        }
        run(&waiter, "rollback").await.unwrap();

        let holder = begin_on(sharded, b).await;
        run(&holder, &format!("insert into ticket values ({b}, 1, {round})")).await.unwrap();
        assert_eq!(run(&holder, "select pg_try_advisory_xact_lock(7)").await.unwrap(), ["t"]);
        let (sql, commit) =
            (format!("select sales({b})"), async { drop(run(&holder, "commit").await.unwrap()) });
        assert_eq!(waits_for(sharded, retry(&session, &sql), commit).await, [round.to_string()]);
    }
}

async fn the_writer_of_a_waiting_child_sees_the_updated_parent(sharded: &Sharded) {
    let (b, customer, close) = (sharded.keys[1], sharded.session().await, CLOSE_CART);
    attempt(&customer, &["begin", close[0], "notify carts", "commit"]).await.unwrap();
    let notifying = ["begin", close[0], close[1], "notify carts", "commit"];
    assert_eq!(attempt(&customer, &notifying).await.unwrap_err().0, "0A000");
    let insert = format!("insert into item values ({b}, 2)");
    let routine =
        format!("do $$ begin {insert}; assert (select state from cart where id = 2) = 0; end $$");
    fails_after_each_close(sharded, &customer, &routine).await;
    let trigger = "create function check_cart() returns trigger language plpgsql as $$ begin
            assert (select state from cart where id = new.cart) = 0; return null; end $$;
        create trigger check_cart after insert on item for each row execute function check_cart()";
    retry(&customer, trigger).await;
    fails_after_each_close(sharded, &customer, &insert).await;
}

const CLOSE_CART: [&str; 2] =
    ["select from cart where id = 2 for update", "update cart set state = -1 where id = 2"];

/// Asserts that a statement waits while the cart is being closed, and then fails its assertion.
async fn fails_after_each_close(sharded: &Sharded, customer: &Session, statement: &str) {
    for _ in 0..20 {
        retry(customer, "update cart set state = 0").await;
        let holder = begin_on(sharded, sharded.keys[0]).await;
        attempt(&holder, &CLOSE_CART).await.unwrap();
        let commit = async { drop(run(&holder, "commit").await.unwrap()) };
        let result = waits_for(sharded, run(customer, statement), commit).await;
        assert_eq!(result.unwrap_err().0, "P0004");
    }
}

async fn a_long_update_commits_by_its_third_attempt(sharded: &Sharded) {
    let (is_done, batch) = (Cell::new(false), sharded.session().await);
    let write = async |key: i32| {
        let session = sharded.session().await;
        while !is_done.get() {
            run(&session, &update(key, 1)).await.unwrap();
        }
    };
    let update_all = async {
        let sql = "update event set n = case when pg_sleep(0.01)::text = '' then n + 1 end";
        let mut errors = Vec::new();
        while let Err(error) = run(&batch, sql).await {
            errors.push(error);
            assert!(errors.len() < 3, "{errors:?}");
        }
        is_done.set(true);
    };
    join(join_all(sharded.keys[1..].iter().copied().map(write)), update_all).await;
}

/// A router continues without these locks if it cannot obtain them, so their failure is invisible to clients.
async fn a_range_lock_covers_the_rows_of_its_owner(sharded: &Sharded) {
    let ([a, b, _], session) = (sharded.keys, sharded.session().await);
    let holder = sharded.cluster.node(sharded.nodes[1]).agent_server().session().await;
    let sql = r#"begin; select synapsedb.lock_range('["event", {}]', 3, current_user)"#;
    holder.rows(sql).await.unwrap();
    assert_eq!(run(&session, &lock(b, 2, "update nowait")).await.unwrap_err().0, "55P03");
    run(&session, &lock(a, 2, "update nowait")).await.unwrap();
    holder.rows("rollback").await.unwrap();
}

async fn workers_take_all_jobs_without_waiting(sharded: &Sharded) {
    let workers = join_all((0..6).map(|_| sharded.session())).await;
    for query in [
        "select k from job order by priority limit 10 for update skip locked",
        "select j.k from job j where queue not in (table paused) limit 10 for update skip locked",
        "delete from job where k = any (array(select k from job order by queue desc limit 10 for update skip locked))
        returning k",
    ] {
        let mut jobs = std::collections::BTreeSet::new();
        for worker in &workers {
            jobs.extend(attempt(worker, &["begin", query]).await.unwrap());
        }
        assert_eq!(jobs.len(), 60, "{query}");
        for worker in &workers {
            run(worker, "rollback").await.unwrap();
        }
    }
    for (query, count) in [
        ("select k from job where queue = (select 1 limit 1) for update skip locked", 15),
        (
            "update job set priority = 0 \
             where queue in (select queue from job limit 1 for update skip locked) returning k",
            15,
        ),
    ] {
        assert_eq!(retry(&workers[0], query).await.len(), count, "{query}");
    }
}

fn lock(key: i32, id: i32, mode: &str) -> String {
    format!("select n from event where k = {key} and id = {id} for {mode}")
}

fn update(key: i32, id: i32) -> String {
    format!("update event set n = n + 1 where k = {key} and id = {id}")
}

/// Runs statements once, and rolls back after an error.
async fn run_all(session: &Session, statements: &[&str]) -> Result<(), (String, String)> {
    for sql in statements {
        if let Err(error) = run(session, sql).await {
            drop(run(session, "rollback").await);
            return Err(error);
        }
    }
    Ok(())
}

/// A session whose open transaction is bound to the owner of a key.
async fn begin_on(sharded: &Sharded, key: i32) -> Session {
    let session = sharded.session().await;
    attempt(&session, &["begin", &format!("delete from event where k = {key} and id < 0")])
        .await
        .unwrap();
    session
}

/// Asserts that a statement waits for a row lock on some server, then runs `release`, and returns its result.
pub(super) async fn waits_for<T: std::fmt::Debug>(
    sharded: &Sharded,
    statement: impl Future<Output = T>,
    release: impl Future<Output = ()>,
) -> T {
    let (mut statement, sql) = (
        pin!(statement),
        "select pid from pg_locks where not granted and locktype in ('transactionid', 'advisory', 'relation')",
    );
    let is_waiting = eventually("the statement waits", NOTICED, async || {
        let waits = join_all(sharded.cluster.nodes().iter().map(|node| node.rows(sql))).await;
        if waits.concat().is_empty() { Err("no backend waits".to_owned()) } else { Ok(()) }
    });
    tokio::select! {
        result = &mut statement => panic!("the statement did not wait: {result:?}"),
        () = is_waiting => {}
    }
    join(statement, release).await.0
}

#[tokio::test(flavor = "multi_thread")]
async fn indirect_locks_and_unusual_schemas_work_across_owners() {
    let sharded = Sharded::start(SETUP).await;
    let ([a, b, c], session) = (sharded.keys, sharded.session().await);
    let schema = "create table shift (k int primary key, \"begin\" int); insert into shift select k from job;
        create table line (k int, event int, foreign key (k, event) references event) partition by hash (k);
        create table line_0 partition of line for values with (modulus 1, remainder 0);
        create function close_cart() returns void language plpgsql as
            'begin perform from cart for update; update cart set id = id; end';
        create function open_events(key int) returns refcursor language plpgsql as $$
            declare c refcursor := 'events';
            begin open c for select from event where k = key for update; return c; end $$;
        create function book() returns trigger language plpgsql as 'begin perform sell(new.k, 7); return null; end';
        create table booking (k int);
        create constraint trigger book after insert on booking initially deferred for each row execute function book();
        insert into cart values (1);
        select synapsedb.distribute(t, 'k') from unnest('{shift,line}'::regclass[]) t";
    retry(&session, schema).await;
    retry(&session, "alter table event rename id to number").await;
    retry(&session, "insert into line select k, 1 from job").await;
    retry(&session, "alter table event rename number to id").await;
    assert_eq!(retry(&session, "update shift set \"begin\" = 1 returning k").await.len(), 60);

    let cursor = format!("select open_events({b})");
    for (statements, rival) in [
        (&["select close_cart()"][..], format!("insert into item values ({c}, 1)")),
        (&[&cursor, "fetch all from events"], update(b, 1)),
        (
            &[&format!(
                "insert into event values ({b}, 1) on conflict (k, id) do update set n = 0 where false"
            )],
            update(b, 1),
        ),
    ] {
        let holder = begin_on(&sharded, a).await;
        attempt(&holder, statements).await.unwrap();
        // The extended protocol sends the commit as a Bind and an Execute.
        let commit = async { assert_eq!(holder.execute("commit", &[]).await.unwrap(), 0) };
        waits_for(&sharded, retry(&session, &rival), commit).await;
    }

    let holder = begin_on(&sharded, b).await;
    run(&holder, &format!("select sell({b}, 1)")).await.unwrap();
    let commit = async { drop(run(&holder, "commit").await.unwrap()) };
    waits_for(&sharded, retry(&session, &format!("insert into booking values ({b})")), commit)
        .await;
    assert_eq!(retry(&session, "select buyer from ticket").await, ["1"]);
    a_migration_continues_while_it_blocks_replication(&sharded).await;
    a_lock_finds_rows_whose_values_the_statement_does_not_show(&sharded).await;
    only_the_owner_moves_a_row_to_another_partition(&sharded).await;
    a_migration_and_a_row_lock_wait_for_each_other(&sharded).await;
}

async fn a_lock_finds_rows_whose_values_the_statement_does_not_show(sharded: &Sharded) {
    let (b, session) = (sharded.keys[1], sharded.session().await);
    let schema = "create schema api; create view api.event as select k, id + 100 as id from event;
        create function renumber() returns trigger language plpgsql as 'begin new.id := new.id % 100; return new; end';
        create trigger renumber before insert on event for each row execute function renumber()";
    retry(&session, schema).await;
    let upsert = |id| {
        format!(
            "insert into event (k, id) values ({b}, {id}) on conflict (k, id) do update set n = 0 where false"
        )
    };
    for statements in [
        vec![format!("select from api.event where k = {b} and id = 101 for update")],
        vec![upsert(101)],
        vec![format!("prepare keep as {}", upsert(1)), "execute keep".to_owned()],
    ] {
        let holder = sharded.session().await;
        let all = ["begin", "delete from cart where false"]
            .into_iter()
            .chain(statements.iter().map(String::as_str));
        run_all(&holder, &Vec::from_iter(all)).await.unwrap();
        let commit = async { drop(run(&holder, "commit").await.unwrap()) };
        waits_for(sharded, retry(&session, &update(b, 1)), commit).await;
    }
    let holder = begin_on(sharded, b).await;
    run(&holder, &lock(b, 1, "update")).await.unwrap();
    run(&session, &format!("prepare probe as {}", lock(b, 1, "update nowait"))).await.unwrap();
    assert_eq!(run(&session, "execute probe").await.unwrap_err().0, "55P03");
    run(&holder, "rollback").await.unwrap();
}

async fn only_the_owner_moves_a_row_to_another_partition(sharded: &Sharded) {
    let (b, session) = (sharded.keys[1], sharded.session().await);
    let schema = "create table sale (k int, state int, tip int) partition by list (state);
        create table sale_0 partition of sale for values in (0); create table sale_1 partition of sale default;
        select synapsedb.distribute('sale', 'k')";
    attempt(&session, &[schema, &format!("insert into sale values ({b}, 0)")]).await.unwrap();
    assert_eq!(attempt(&session, &["update sale set state = 1"]).await.unwrap_err().0, "0A000");
    let on_owner = format!("update sale set state = 1 where k = {b}");
    let others =
        ["begin", "update sale set state = 2", "delete from sale_1 returning state", "commit"];
    retry(&session, &on_owner).await;
    assert_eq!(attempt(&session, &others).await.unwrap(), ["2"]);
    let cascade = "create table shop (k int primary key);
        alter table sale add foreign key (k) references shop on delete cascade,
            add foreign key (tip) references shop on delete set null";
    let (shop, sale) =
        (format!("insert into shop values ({b})"), format!("insert into sale values ({b}, 0)"));
    attempt(&session, &[cascade, &shop, &sale]).await.unwrap();
    let twice = ["begin", "update sale set tip = null", "update sale set state = 1"];
    assert_eq!(attempt(&session, &twice).await.unwrap_err().0, "0A000");
    attempt(&session, &["begin", twice[1], "delete from shop", "commit"]).await.unwrap();
}

async fn a_migration_and_a_row_lock_wait_for_each_other(sharded: &Sharded) {
    let (b, migration) = (sharded.keys[1], sharded.session().await);
    let close = format!("update shift set \"begin\" = 7 where k = {b}");
    let locking = format!("select \"begin\" from shift where k = {b} for update");
    let is_waiting = async |sql: &str| {
        let sql = format!("select true from pg_stat_activity where {sql} limit 1");
        let owner = sharded.cluster.node(sharded.nodes[1]).agent_server();
        eventually("a session waits", NOTICED, async || owner.shows(&sql, &["t"]).await).await;
    };
    let buyer = begin_on(sharded, b).await;
    run(&buyer, &locking).await.unwrap();
    attempt(&migration, &["begin", "create table closed (n int)"]).await.unwrap();
    let release = async {
        is_waiting("application_name like 'synapsedb barrier %' and wait_event = 'relation'").await;
        run(&buyer, "commit").await.unwrap();
    };
    join(run(&migration, &close), release).await.0.unwrap();
    let commit = async {
        is_waiting("wait_event = 'PgSleep'").await;
        run(&migration, "commit").await.unwrap();
    };
    let unrelated = ["begin isolation level repeatable read", &lock(b, 2, "update"), "commit"];
    attempt(&buyer, &unrelated).await.unwrap();
    let repeatable = [unrelated[0], &locking, "commit"];
    assert_eq!(join(attempt(&buyer, &repeatable), commit).await.0.unwrap(), ["7"]);
    let late_ddl =
        ["begin", "select from shift for update", "alter table shift add unique (k, note)"];
    assert_eq!(attempt(&migration, &late_ddl).await.unwrap_err().0, "0A000");
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_that_a_statement_leaves_unchanged_are_locked_on_their_owner() {
    let sharded = Sharded::start(SETUP).await;
    let ([a, b, c], session) = (sharded.keys, sharded.session().await);
    let keep = "on conflict (k, id) do update set n = 0 where false";
    let schema = format!(
        "create function keep(key int) returns void language sql as 'insert into event values (key, 1) {keep}';
        create function skip() returns trigger language plpgsql as 'begin return null; end';
        create trigger skip before delete on event for each row execute function skip();
        create trigger same before update on event for each row execute function suppress_redundant_updates_trigger()"
    );
    retry(&session, &schema).await;
    for statement in [
        format!("insert into event (id, k) values (1, {c}), (1, {b}) {keep}"),
        format!("insert into event select {b}, 1 {keep}"),
        format!("with kept as (insert into event values ({b}, 1) {keep}) select"),
        format!("select keep({b})"),
        format!("update event set n = n where k = {b} and id = 1"),
        format!("delete from event where k = {b} and id = 1"),
    ] {
        let holder = begin_on(&sharded, a).await;
        run(&holder, &statement).await.unwrap();
        let commit = async { drop(run(&holder, "commit").await.unwrap()) };
        waits_for(&sharded, retry(&session, &update(b, 1)), commit).await;
    }
    assert_eq!(retry(&session, &lock(b, 1, "share")).await, ["6"]);

    // After DDL, a transaction can write the rows of other owners, but cannot lock them.
    let migration = ["begin", "create table log (n int)", &update(b, 1), &lock(c, 1, "update")];
    run_all(&session, &migration[..3]).await.unwrap();
    assert_eq!(run_all(&session, &migration[3..]).await.unwrap_err().0, "0A000");
    sharded.assert_agreement().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn code_that_runs_after_a_lock_sees_the_commit_of_the_previous_holder() {
    let sharded = Sharded::start(SETUP).await;
    let ([a, b, _], session) = (sharded.keys, sharded.session().await);
    let schema = format!(
        "create function refuse_closed() returns trigger language plpgsql as
            'begin assert not exists (select from item where k = new.k); return null; end';
        create trigger refuse_closed after insert on ticket for each row execute function refuse_closed();
        create function next_number() returns int language plpgsql as 'begin
            update event set n = n where k = {a} and id = 2; return (select count(*) from invoice); end';
        create table invoice (k int, number int default next_number());
        select synapsedb.distribute('invoice', 'k')"
    );
    retry(&session, &schema).await;
    for (held, statement, error) in [
        (
            format!("{}; insert into item values ({a})", lock(a, 1, "update")),
            format!("insert into ticket values ({a}, 1, 1)"),
            Some("P0004"),
        ),
        (
            format!("insert into invoice values ({a})"),
            format!("insert into invoice values ({b})"),
            None,
        ),
    ] {
        let (holder, start) =
            (begin_on(&sharded, a).await, format!("delete from event where k = {b} and id < 0"));
        run(&holder, &held).await.unwrap();
        let (commit, transaction) = (
            async { drop(run(&holder, "commit").await.unwrap()) },
            ["begin", &start, &statement, "commit"],
        );
        assert_eq!(
            waits_for(&sharded, run_all(&session, &transaction), commit).await.unwrap_err().0,
            "40001"
        );
        assert_eq!(attempt(&session, &transaction).await.err().map(|it| it.0).as_deref(), error);
    }
    assert_eq!(retry(&session, "select number from invoice order by 1").await, ["0", "1"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_locks_that_conflict_on_one_server_cause_waits() {
    let sharded = Sharded::start(SETUP).await;
    let ([a, b, c], session) = (sharded.keys, sharded.session().await);
    retry(&session, "alter table cart add name text unique; insert into cart values (1)").await;

    // An open child insert blocks a change of any unique column, but not an upsert of another column.
    let buyer = begin_on(&sharded, b).await;
    run(&buyer, &format!("insert into item values ({b}, 1)")).await.unwrap();
    let upsert =
        "insert into cart (id) values (1) on conflict (id) do update set state = 1 where true";
    attempt(&session, &["begin", "set local lock_timeout = '10s'", upsert, "commit"])
        .await
        .unwrap();
    let rename = [
        "begin",
        "set local idle_in_transaction_session_timeout = '8s'",
        "update cart set name = 'x'",
        "commit",
    ];
    let commit = async {
        tokio::time::sleep(std::time::Duration::from_secs(9)).await;
        run(&buyer, "commit").await.unwrap();
    };
    waits_for(&sharded, attempt(&session, &rename), commit).await.unwrap();

    let (holder, reader) = (begin_on(&sharded, a).await, begin_on(&sharded, b).await);
    run(&holder, &update(a, 1)).await.unwrap();
    let declare = format!("declare c cursor for {}", lock(a, 1, "update nowait"));
    assert_eq!(attempt(&reader, &[&declare, "fetch all from c"]).await.unwrap_err().0, "55P03");

    // The same statements for another row are not a retry, and keep no lock of the failed transaction.
    let start = format!("delete from event where k = {c} and id < 0");
    let commit = async { drop(run(&holder, "commit").await.unwrap()) };
    waits_for(&sharded, run_all(&session, &["begin", &start, &update(a, 1)]), commit)
        .await
        .unwrap_err();
    run_all(&session, &["begin", &start, &update(a, 2)]).await.unwrap();
    assert_eq!(retry(&holder, &lock(a, 1, "update skip locked")).await, ["1"]);
}

async fn a_migration_continues_while_it_blocks_replication(sharded: &Sharded) {
    let (migration, writer) = (sharded.session().await, sharded.session().await);
    attempt(&migration, &["begin", "alter table shift add note text"]).await.unwrap();
    retry(&writer, &format!("update shift set \"begin\" = 2 where k = {}", sharded.keys[1])).await;
    for sql in ["insert into paused values (9)", "commit"] {
        run(&migration, sql).await.unwrap();
    }
    sharded.assert_agreement().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn deferred_constraints_see_acknowledged_commits() {
    let setup = "create table parent (k int primary key); create table gate (k int primary key);
        create table child (k int primary key references parent deferrable initially deferred);
        select synapsedb.distribute(t, 'k') from unnest('{child,parent,gate}'::regclass[]) t";
    let sharded = Sharded::start(setup).await;
    let (key, primary) = (sharded.keys[1], sharded.cluster.node(sharded.nodes[0]));
    let (client, other, pause) =
        (sharded.session().await, sharded.session().await, primary.session().await);
    for check in ["commit", "set constraints all immediate"] {
        retry(
            &other,
            &format!("insert into parent values ({key}); insert into child values ({key})"),
        )
        .await;
        let delete = format!("delete from parent where k = {key}");
        attempt(&client, &["begin", "select pg_advisory_xact_lock(1)", &delete]).await.unwrap();
        // The primary cannot apply the deletion of the child until this lock is released.
        pause.rows("begin; lock gate in share mode").await.unwrap();
        let statements = [
            "begin",
            &format!("delete from child where k = {key}"),
            &format!("delete from gate where k = {key}"),
            &format!("insert into gate values ({key})"),
            "commit",
        ];
        attempt(&other, &[&statements.join("; ")]).await.unwrap();
        let release = async {
            tokio::time::sleep(std::time::Duration::from_millis(50)).await;
            drop(pause.rows("rollback").await);
        };
        join(run(&client, check), release).await.0.unwrap();
        run(&client, "commit").await.unwrap();
        assert_eq!(retry(&client, "select count(*) from parent").await, ["0"]);
    }
}
