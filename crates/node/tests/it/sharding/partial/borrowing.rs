//! Transactions that commit while another one borrows rows.

use std::cell::Cell;

use futures_util::future::join;

use super::super::row_locks::waits_for;
use super::super::{Sharded, attempt, retry, run};
use super::{await_owners, distribute};

const SETUP: &str = "create table entry (k int, id int, amount int, settled bool default false, primary key (k, id));
    create table cart (k int primary key, total int default 0);
    create table line (k int references cart, id int, primary key (k, id));
    create table audit (id uuid primary key);
    create view open_entry as select * from entry where not settled;
    create function pause() returns bool language plpgsql as
        'begin perform pg_advisory_xact_lock_shared(7); return true; end';
    insert into cart select generate_series(1, 99);
    select synapsedb.distribute('entry', 'k')";

/// Two keys: one that the primary owns, and one that the primary does not store.
#[derive(Clone, Copy)]
struct Keys {
    near: i32,
    far: i32,
}

#[tokio::test(flavor = "multi_thread")]
async fn statements_on_rows_borrowed_from_other_nodes_see_concurrent_commits_atomically() {
    let sharded = Sharded::start(SETUP).await;
    distribute(&sharded.cluster, &[("entry", "k"), ("line", "k"), ("cart", "k")], 2).await;
    await_owners(&sharded.cluster, 3).await;
    let (session, primary) = (sharded.session().await, sharded.nodes[0]);
    let key = async |condition: String| {
        let sql = format!(
            "select min(k) from generate_series(1, 99) k, synapsedb.shards
            where shard = synapsedb.shard_of(k) and {condition}"
        );
        retry(&session, &sql).await[0].parse().unwrap()
    };
    let keys = Keys {
        near: key(format!("owner = {primary}")).await,
        far: key(format!("{primary} <> all (replicas)")).await,
    };
    a_statement_that_waits_sees_no_part_of_a_later_commit(&sharded, keys).await;
    a_statement_sees_whole_transactions(&sharded, keys).await;
    a_statement_follows_a_changed_key(&sharded, keys).await;
    every_form_uses_all_of_a_commit_or_none(&sharded, keys).await;
    checked_statements_run_in_a_pipeline(&sharded, keys).await;
    the_check_ignores_the_writes_of_its_own_transaction(&sharded, keys).await;
    a_statement_whose_rows_keep_changing_is_refused(&sharded, keys).await;
    a_query_string_sees_the_rows_of_a_lock_holder(&sharded, keys).await;
    skip_locked_skips_a_borrowed_row(&sharded, keys).await;
    a_waiting_write_that_reads_other_nodes_holds_no_commits(&sharded, keys).await;
    a_write_that_skips_its_read_releases_the_commits(&sharded, keys).await;
    an_update_of_a_borrowed_parent_commits_by_its_third_attempt(&sharded, keys).await;
}

fn transfer(Keys { near, far }: Keys, id: i32) -> String {
    format!("insert into entry values ({near}, {id}, -100), ({far}, {id}, 100)")
}

fn sum(amounts: &[String]) -> i32 {
    amounts.iter().map(|amount| amount.parse::<i32>().unwrap()).sum()
}

async fn a_statement_that_waits_sees_no_part_of_a_later_commit(sharded: &Sharded, keys: Keys) {
    let (payer, reader) = (sharded.session().await, sharded.session().await);
    for statement in [
        "update entry set settled = true where not settled returning amount",
        "update public.entry set settled = true returning amount",
        "with gone as (delete from entry e where e.id < 5 or settled returning amount) table gone",
        "select amount from entry order by 1 for update",
        &format!(
            "with a as (delete from entry where k = {} returning amount),
                b as (delete from entry where k = {} returning amount) table a union all table b",
            keys.near, keys.far
        ),
    ] {
        let first = format!("insert into entry values ({}, 0, 0)", keys.far);
        attempt(&payer, &["delete from entry", &first]).await.unwrap();
        attempt(&payer, &["begin", "select from entry where id = 0 for update"]).await.unwrap();
        let pay = async { drop(attempt(&payer, &[&transfer(keys, 1), "commit"]).await.unwrap()) };
        assert_eq!(
            sum(&waits_for(sharded, retry(&reader, statement), pay).await),
            0,
            "{statement}"
        );
    }
}

async fn a_statement_sees_whole_transactions(sharded: &Sharded, keys: Keys) {
    let (payer, settler, is_done) =
        (sharded.session().await, sharded.session().await, Cell::new(false));
    let settle = "update entry set settled = true where not settled returning amount";
    let pay = async {
        for id in (2..).take_while(|_| !is_done.get()) {
            retry(&payer, &transfer(keys, id)).await;
        }
    };
    let check = async {
        for _ in 0..20 {
            assert_eq!(sum(&retry(&settler, settle).await), 0);
        }
        is_done.set(true);
    };
    join(pay, check).await;
    retry(&settler, settle).await;
    assert_eq!(retry(&settler, "select every(settled) from entry").await, ["t"]);
}

/// Each statement waits for a copy of a far row, and the holder of that copy commits a transfer meanwhile.
async fn every_form_uses_all_of_a_commit_or_none(sharded: &Sharded, keys: Keys) {
    let (payer, client, far) = (sharded.session().await, sharded.session().await, keys.far);
    for statements in [
        &["update open_entry set settled = true returning amount"][..],
        &[
            "merge into entry using (values (1)) v on not settled when matched then update set settled = true",
            "select amount from entry where settled",
        ],
        &[
            "begin",
            "declare c cursor for select amount from entry for update",
            "fetch all c",
            "commit",
        ],
        &["select amount from entry order by id desc limit 2 for update"],
        &["delete from entry where (k, id) in (select k, id from entry limit 9) returning amount"],
        &["update entry set settled = true where not exists (table audit) returning amount"],
    ] {
        let rows = format!("insert into entry values ({far}, 0, 0), ({far}, -1, 0)");
        attempt(&payer, &["delete from entry", &rows]).await.unwrap();
        attempt(&payer, &["begin", "select from entry for update"]).await.unwrap();
        let pay = async { drop(attempt(&payer, &[&transfer(keys, 1), "commit"]).await.unwrap()) };
        let amounts = waits_for(sharded, attempt(&client, statements), pay).await;
        assert_eq!(sum(&amounts.unwrap()), 0, "{statements:?}");
    }
    // The other part of this commit is in an undistributed table.
    attempt(&payer, &["delete from entry", &format!("insert into entry values ({far}, 0, 0)")])
        .await
        .unwrap();
    attempt(&payer, &["begin", "select from entry for update"]).await.unwrap();
    let (insert, flag) = (
        format!("insert into entry values ({far}, 1, 0)"),
        "insert into audit values (gen_random_uuid())",
    );
    let commit = async { drop(attempt(&payer, &[&insert, flag, "commit"]).await.unwrap()) };
    let sql = "delete from entry where exists (table audit) returning id";
    assert_ne!(waits_for(sharded, retry(&client, sql), commit).await.len(), 1);
    retry(&payer, "delete from audit").await;
}

/// The second statement returns the copies that the first has not changed, before any confirmation.
async fn checked_statements_run_in_a_pipeline(sharded: &Sharded, keys: Keys) {
    let client = sharded.session().await;
    attempt(&client, &["delete from entry", &transfer(keys, 1)]).await.unwrap();
    let sql = "update entry set settled = true where exists (table audit)";
    let statement = client.prepare(sql).await.unwrap();
    run(&client, "begin").await.unwrap();
    let (first, second) =
        join(client.execute(&statement, &[]), client.execute(&statement, &[])).await;
    assert_eq!([first.unwrap(), second.unwrap()], [0, 0]);
    run(&client, "commit").await.unwrap();
}

async fn the_check_ignores_the_writes_of_its_own_transaction(sharded: &Sharded, keys: Keys) {
    let (client, far) = (sharded.session().await, keys.far);
    let rows = "insert into entry select k, k, 5 from generate_series(1, 99) k";
    attempt(&client, &["delete from entry", rows, "begin"]).await.unwrap();
    for first in [1, 21, 41] {
        let take = "select id from entry where not settled order by id limit 20 for update";
        assert_eq!(run(&client, take).await.unwrap()[0], first.to_string());
        let settle = format!("update entry set settled = true where id < {first} + 20");
        run(&client, &settle).await.unwrap();
    }
    let divide = "update entry set amount = 0 from (select 1) one where 10 / amount > 1";
    attempt(&client, &[divide, "rollback"]).await.unwrap();
    let (duplicate, update) = (
        format!("insert into entry values ({far}, {far})"),
        format!("update entry set settled = pause() where k = {far}"),
    );
    let statements = ["begin", "select pg_advisory_xact_lock(1)", &duplicate, &update, "commit"];
    assert_eq!(attempt(&client, &statements).await.unwrap_err().0, "23505");
}

/// During every attempt, a concurrent transaction inserts a row into a shard that the primary does not store.
async fn a_statement_whose_rows_keep_changing_is_refused(sharded: &Sharded, keys: Keys) {
    let (client, rival, gate) =
        (sharded.session().await, sharded.session().await, sharded.session().await);
    retry(&client, "delete from entry").await;
    let (sql, mut errors) = ("update entry set settled = true where (select pause())", Vec::new());
    retry(&client, &transfer(keys, 0)).await;
    while errors.last().is_none_or(|code| code == "40001") && errors.len() < 12 {
        attempt(&gate, &["begin", "select pg_advisory_xact_lock(7)"]).await.unwrap();
        let insert = async {
            let id = errors.len() + 1;
            retry(&rival, &format!("insert into entry values ({}, {id}, 0)", keys.far)).await;
            run(&gate, "commit").await.unwrap();
        };
        let result = waits_for(sharded, run(&client, sql), insert).await;
        errors.push(result.unwrap_err().0);
    }
    assert_eq!((errors.len(), errors.last().unwrap().as_str()), (10, "0A000"), "{errors:?}");
    retry(&client, sql).await;
}

/// The statement waits either for the row itself, or while it borrows another one.
async fn a_statement_follows_a_changed_key(sharded: &Sharded, keys: Keys) {
    let (holder, waiter) = (sharded.session().await, sharded.session().await);
    let rename = format!("update entry set id = 2 where k = {}", keys.near);
    for lock in ["select", "select from entry where id = 1 for update"] {
        attempt(&holder, &["delete from entry", &transfer(keys, 1), "begin", lock, &rename])
            .await
            .unwrap();
        let commit = async { drop(run(&holder, "commit").await.unwrap()) };
        let sql = "delete from entry where amount / 2 <> 0 returning amount";
        assert_eq!(waits_for(sharded, retry(&waiter, sql), commit).await.len(), 2, "{lock}");
    }
}

async fn a_query_string_sees_the_rows_of_a_lock_holder(sharded: &Sharded, Keys { far, .. }: Keys) {
    let (first, second) = (sharded.session().await, sharded.session().await);
    let replace = |id| {
        format!(
            "begin; select pg_advisory_xact_lock(1); delete from entry where k = {far};
            insert into entry values ({far}, {id})"
        )
    };
    retry(&first, "delete from entry").await;
    retry(&first, &replace(1)).await;
    let (sql, commit) =
        (replace(2) + "; commit", async { drop(run(&first, "commit").await.unwrap()) });
    waits_for(sharded, retry(&second, &sql), commit).await;
    assert_eq!(retry(&first, "select id from entry").await, ["2"]);
    retry(&first, "delete from entry").await;
    retry(&first, &replace(2)).await;
    waits_for(sharded, retry(&second, &sql), async { drop(run(&first, "commit").await.unwrap()) })
        .await;
    for (change, statement) in [
        (
            format!("delete from entry where k = {far}"),
            format!("insert into entry values ({far}, 2, 0) on conflict do nothing"),
        ),
        (
            format!("update entry set amount = 5 where k = {far}"),
            format!("update entry set amount = 0 where k = {far} and sign(amount) > 0"),
        ),
    ] {
        // The first transaction runs on the owner, and thus has no copy for which the second would wait.
        let start = format!("update entry set settled = false where k = {far}");
        attempt(&first, &["begin", &start, "select pg_try_advisory_xact_lock(1)", &change])
            .await
            .unwrap();
        let (sql, commit) =
            (format!("begin; select pg_advisory_xact_lock(1); {statement}; commit"), async {
                drop(run(&first, "commit").await.unwrap())
            });
        waits_for(sharded, retry(&second, &sql), commit).await;
        assert_eq!(retry(&first, "select id, amount from entry").await, ["2|0"], "{statement}");
    }
}

async fn skip_locked_skips_a_borrowed_row(sharded: &Sharded, Keys { far, .. }: Keys) {
    let (holder, worker) = (sharded.session().await, sharded.session().await);
    retry(&holder, &format!("insert into entry values ({far}, 3), ({far}, 4)")).await;
    attempt(&holder, &["begin", "select from entry where id = 2 for update"]).await.unwrap();
    let take = "select id from entry order by id limit 2 for update skip locked";
    assert_eq!(attempt(&worker, &["begin", take]).await.unwrap(), ["3", "4"]);
    run(&holder, "rollback").await.unwrap();
    assert_eq!(retry(&holder, take).await, ["2"]);
    run(&worker, "rollback").await.unwrap();
}

async fn a_waiting_write_that_reads_other_nodes_holds_no_commits(sharded: &Sharded, keys: Keys) {
    let (holder, waiter, other) =
        (sharded.session().await, sharded.session().await, sharded.session().await);
    attempt(&holder, &["begin", "select from entry where id = 2 for update"]).await.unwrap();
    let sql = "update entry set amount = 1 where id in (select k from cart)";
    let commit = async {
        // The agent would end a ticket that still held this commit, and the waiter would report that.
        retry(&other, &format!("insert into entry values ({}, 200)", keys.near)).await;
        run(&holder, "commit").await.unwrap();
    };
    let result = waits_for(sharded, run(&waiter, sql), commit).await;
    assert!(
        result.as_ref().err().is_none_or(|error| error.1.contains("concurrent change")),
        "{result:?}"
    );
}

/// The agent would end a ticket that still held commits, and the statement's later read would report that.
async fn a_write_that_skips_its_read_releases_the_commits(sharded: &Sharded, keys: Keys) {
    let (holder, waiter, other) =
        (sharded.session().await, sharded.session().await, sharded.session().await);
    let row = format!("k = {} and id = 200", keys.near);
    attempt(&holder, &["begin", &format!("select from entry where {row} for update")])
        .await
        .unwrap();
    let sql =
        format!("update entry set amount = 1 where {row} returning (select count(*) from cart)");
    let commit = async {
        retry(&other, &format!("insert into entry values ({}, 201)", keys.near)).await;
        run(&holder, "commit").await.unwrap();
    };
    assert_eq!(waits_for(sharded, run(&waiter, &sql), commit).await.unwrap(), ["99"]);
}

/// A conflicting transaction updates the parent during every attempt, until that transaction has to wait.
async fn an_update_of_a_borrowed_parent_commits_by_its_third_attempt(
    sharded: &Sharded,
    Keys { far, .. }: Keys,
) {
    let (client, rival) = (sharded.session().await, sharded.session().await);
    let (insert, update) = (
        format!("insert into line values ({far}, 1)"),
        format!("update cart set total = total + 1 where k = {far}"),
    );
    let mut errors = Vec::new();
    loop {
        for sql in ["begin", "insert into audit values (gen_random_uuid())", &insert] {
            run(&client, sql).await.unwrap();
        }
        let change =
            attempt(&rival, &["begin", "set local lock_timeout = 200", &update, "commit"]).await;
        assert!(change.as_ref().err().is_none_or(|error| error.0 == "55P03"), "{change:?}");
        let Err(error) = run(&client, &update).await else { break };
        errors.push(error);
        assert!(errors.len() < 3, "{errors:?}");
        run(&client, "rollback").await.unwrap();
    }
    run(&client, "commit").await.unwrap();
}
