//! Violations, serial keys, immediate constraints, row versions and advisory locks behave as on one server.

use std::time::Instant;

use futures_util::future::join_all;
use synapsedb_dev::client::{Server, Session};
use synapsedb_dev::eventually;

use super::{await_owners, distribute};
use crate::NOTICED;
use crate::sharding::faults::command;
use crate::sharding::{Sharded, assert_refused, attempt, retry, run};

const BOOKING: &str =
    "(k int, id int, seat int, during int4range, later int4range, primary key (k, id),
    unique (k, seat) deferrable, exclude using gist (k with =, during with &&),
    exclude using gist (k with =, later with &&) deferrable)";
const SETUP: &str = "create table ticket (id serial primary key, k int);
    insert into ticket (k) select generate_series(1, 30);
    create table item (k int primary key, n int); insert into item select generate_series(1, 99), 0;
    create table member (k int, id int, name text, primary key (k, id)); create unique index on member (k, lower(name));
    create view versioned as select k, xmin as version from item;
    create function bump(key int, version xid) returns int language sql
        as 'update item set n = n + 1 where k = key and xmin = version returning 1';
    select synapsedb.distribute('item', 'k')";

#[tokio::test(flavor = "multi_thread")]
async fn errors_keys_and_locks_behave_as_on_one_server() {
    let sharded = Sharded::start(SETUP).await;
    let session = sharded.session().await;
    row_versions(&sharded, &session).await;
    code_blocks(&sharded).await;
    advisory_locks(&sharded).await;
    retry(&session, &format!("create extension btree_gist; create table booking {BOOKING}")).await;
    distribute(&sharded.cluster, &[("booking", "k"), ("member", "k"), ("ticket", "k")], 2).await;
    await_owners(&sharded.cluster, 3).await;
    violations(&sharded, &session).await;
    default_isolation_of_a_role(&sharded).await;
    immediate_constraints(&sharded, &session).await;
    overtaken_values(&sharded, &session).await;
    serial_keys(&sharded, &session).await;
    repeated_values(&sharded, &session).await;
    shared_sequence(&sharded, &session).await;
}

/// A table has values of a guarded sequence before it becomes partially stored.
async fn shared_sequence(sharded: &Sharded, session: &Session) {
    let direct = sharded.cluster.node(sharded.nodes[0]).session().await;
    retry(
        session,
        "create table note (id int primary key default nextval('ticket_id_seq'), k int)",
    )
    .await;
    let insert = |condition: &str| {
        format!(
            "insert into note (k) select min(k) from generate_series(1, 99) k, synapsedb.shards
            where shard = synapsedb.shard_of(k) and {} {condition} returning id",
            sharded.nodes[0]
        )
    };
    let used = retry(&direct, &insert("<> all (replicas)")).await.concat();
    distribute(&sharded.cluster, &[("note", "k")], 2).await;
    retry(&direct, &format!("select setval('ticket_id_seq', {used}, false)")).await;
    assert_ne!(retry(&direct, &insert("= owner")).await.concat(), used);
}

async fn row_versions(sharded: &Sharded, session: &Session) {
    for k in sharded.keys {
        for read in [
            format!("select xmin from item where k = {k}"),
            format!("select xmin from item where k + 0 = {k}"),
            format!("select version from versioned where k = {k}"),
            format!("update item set n = 0 where k = {k} returning xmin"),
        ] {
            let version = retry(session, &read).await.concat();
            let update =
                format!("update item set n = 1 where k = {k} and xmin = '{version}' returning 1");
            assert_eq!(retry(session, &update).await, ["1"], "{read}");
            assert!(retry(session, &update).await.is_empty(), "{read}");
        }
        let key = format!("set local synapsedb.shard_key = {k}");
        let read = format!("select version from versioned where k = {k}");
        let version = attempt(session, &["begin", &key, &read, "commit"]).await.unwrap().concat();
        let bump = format!("select bump({k}, '{version}')");
        assert_eq!(attempt(session, &["begin", &key, &bump, "commit"]).await.unwrap(), ["1"]);
    }
}

/// A DO block follows a write on another owner, unless its code needs the primary.
async fn code_blocks(sharded: &Sharded) {
    let (session, k) = (sharded.session().await, sharded.keys[1]);
    for (alias, code, sqlstate) in [
        ("plain", "perform count(*) from item", None),
        ("locking", "perform pg_advisory_xact_lock(1)", Some("40001")),
        ("defining", "create table never (id int)", Some("40001")),
        ("comparing", "perform xmin from item", Some("40001")),
    ] {
        let write = format!("update item as {alias} set n = n where k = {k}");
        attempt(&session, &["begin", &write]).await.unwrap();
        let error = run(&session, &format!("do $$ begin {code}; end $$")).await.err();
        assert_eq!(error.as_ref().map(|error| error.0.as_str()), sqlstate, "{code}");
        retry(&session, "rollback").await;
    }
}

async fn advisory_locks(sharded: &Sharded) {
    const TRY: &str = "select pg_try_advisory_xact_lock(7) as locked";
    // A commit waits only this long for the primary to release its locks.
    command(&sharded.cluster, &["config", "set", "router.farewell_ms=20000"]).await;
    // Each statement has other names, because the router starts a known transaction on the primary.
    let write = |k, number| format!("update item as t{number} set n = 2 where k = {k} and n < 0");
    for is_writer in [false, true] {
        let callers = (0..5).zip(sharded.keys.into_iter().cycle()).map(async |(number, k)| {
            let session = sharded.session().await;
            let first = if is_writer {
                write(k, number)
            } else {
                format!("select n from item where k = {k}")
            };
            attempt(&session, &["begin", &first]).await.unwrap();
            let row = session.query_one("select pg_try_advisory_xact_lock($1)", &[&7_i64]).await;
            (row.unwrap().get::<_, bool>(0), session)
        });
        let results = join_all(callers).await;
        assert_eq!(results.iter().filter(|(is_locked, _)| *is_locked).count(), 1);
        for (_, session) in results {
            retry(&session, "commit").await;
        }
    }
    let (holder, primary) =
        (sharded.session().await, sharded.cluster.node(sharded.nodes[0]).session().await);
    let terminate =
        "select pg_terminate_backend(pid, 60000) from pg_locks where (classid, objid) = (0, 7)";
    for (number, is_lost) in [(5, false), (6, true)] {
        attempt(&holder, &["begin", &write(sharded.keys[1], number)]).await.unwrap();
        for (session, expected) in [(&holder, "t"), (&holder, "t"), (&primary, "f")] {
            assert_eq!(run(session, TRY).await.unwrap(), [expected]);
        }
        if is_lost {
            retry(&primary, terminate).await;
        }
        let sqlstate = run(&holder, "commit").await.err().map(|error| error.0);
        assert_eq!(sqlstate.as_deref(), is_lost.then_some("40001"));
        assert_eq!(retry(&primary, TRY).await, ["t"]);
    }
}

/// The fields of a statement's error.
async fn fields(session: &Session, sql: &str) -> [Option<String>; 8] {
    let started = Instant::now();
    while started.elapsed() < NOTICED {
        let error = session.batch_execute(sql).await.unwrap_err();
        let error = error.as_db_error().unwrap();
        let (code, message) = (Some(error.code().code()), Some(error.message()));
        if code != Some("40001") {
            let (schema, table, column) = (error.schema(), error.table(), error.column());
            return [
                code,
                message,
                error.detail(),
                error.hint(),
                schema,
                table,
                column,
                error.constraint(),
            ]
            .map(|field| field.map(str::to_owned));
        }
    }
    panic!("{sql} keeps failing with 40001");
}

/// The primary writes a row with a computed key, and lacks its shard. With a literal, the owner reports the error.
async fn violations(sharded: &Sharded, session: &Session) {
    let lacking = format!(
        "select min(k) from generate_series(1, 99) k, synapsedb.shards
        where shard = synapsedb.shard_of(k) and {} <> all (replicas)",
        sharded.nodes[0]
    );
    let k = retry(session, &lacking).await.concat();
    retry(session, &format!("insert into booking values ({k}, 1, 1, '[1,5)', '[1,5)')")).await;
    let computed =
        |rest| format!("insert into booking select k, {rest} from item where k + 0 = {k}");
    for rest in ["1", "2, 1", "2, 2, '[2,3)'", "2, 2, null, '[2,3)'", "null"] {
        let expected = fields(session, &format!("insert into booking values ({k}, {rest})")).await;
        assert!(expected[2].is_some() && expected[5].is_some(), "{expected:?}");
        assert_eq!(fields(session, &computed(rest)).await, expected);
    }
    let upsert = "insert into ticket (k) select k from item where false on conflict do nothing";
    let result = attempt(session, &["begin", &computed("1"), upsert, "commit"]).await;
    assert_eq!(result.unwrap_err().0, "23505");
    duplicates_in_transactions_with_upserts(sharded, session, &k).await;
    retry(session, "alter table booking enable row level security").await;
    let hidden = fields(session, &computed("1")).await;
    assert_eq!((hidden[2].as_deref(), hidden[7].as_deref()), (None, Some("booking_pkey")));
}

/// Only a duplicate of the upsert's own row can be attributed to a concurrent insert.
async fn duplicates_in_transactions_with_upserts(sharded: &Sharded, session: &Session, k: &str) {
    let insert = |rest| format!("insert into member select k, {rest} from item where k + 0 = {k}");
    let upsert = format!("insert into member values ({k}, 7) on conflict (k, id) do nothing");
    let merge = format!(
        "merge into member using (select 7 as i) v on (k, id) = ({k}, i) when not matched then insert values ({k}, i)"
    );
    let (begin, update) = ("begin; select now()", "update member set id = id".to_owned());
    retry(session, &insert("1, 'a'")).await;
    for duplicate in [insert("1"), insert("2, 'A'")] {
        for [first, second] in [
            [&duplicate, &upsert],
            [&upsert, &duplicate],
            [&merge, &duplicate],
            [&duplicate, &update],
        ] {
            let result = attempt(session, &[begin, first, second, "commit"]).await;
            assert_eq!(result.unwrap_err().0, "23505", "{first}; {second}");
        }
    }
    attempt(session, &[begin, &insert("3"), &upsert]).await.unwrap();
    retry(&sharded.session().await, &upsert).await;
    assert_eq!(run(session, "commit").await.unwrap_err().0, "40001");
}

async fn default_isolation_of_a_role(sharded: &Sharded) {
    let setup = "create role analyst login password 'analyst'; grant select on ticket to analyst;
        alter role analyst set default_transaction_isolation = 'repeatable read'";
    let admin = crate::privileges::admin(sharded.cluster.node(sharded.nodes[0]));
    retry(&admin.session().await, setup).await;
    sharded.cluster.all_show("select to_regrole('analyst')", &["analyst"]).await;
    let (user, password) = ("analyst".to_owned(), "analyst".to_owned());
    let server = Server { user, password, ..sharded.cluster.write_endpoint() };
    let requests = ["begin", "show transaction_isolation", "select count(*) from ticket", "commit"];
    assert_eq!(
        attempt(&server.session().await, &requests).await.unwrap(),
        ["repeatable read", "30"]
    );
}

async fn immediate_constraints(sharded: &Sharded, reader: &Session) {
    let (writer, immediate) = (sharded.session().await, "set constraints all immediate");
    let held = "select count(*) from pg_locks where relation = 'synapsedb.commit_gate'::regclass
        and pid = pg_backend_pid()";
    let insert = "insert into ticket (k) values (1)";
    for (count, [first, second]) in (30..).zip([[insert, immediate], [immediate, insert]]) {
        // The shard can still change its owner.
        eventually("the writer commits", NOTICED, async || {
            let locks = attempt(&writer, &["begin", first, second, immediate, held]).await;
            assert_eq!(locks.unwrap(), ["0"]);
            assert_eq!(retry(reader, "select count(*) from ticket").await, [count.to_string()]);
            let Err((sqlstate, message)) = run(&writer, "commit").await else { return Ok(()) };
            assert_eq!(sqlstate, "40001", "{message}");
            Err(message)
        })
        .await;
    }
}

/// Sessions insert sequence values out of order. Only the value that the sequence has returned twice is rejected.
async fn overtaken_values(sharded: &Sharded, session: &Session) {
    let node = sharded.cluster.node(sharded.nodes[0]);
    let (slow, repeater, fast) = (node.session().await, node.session().await, node.session().await);
    let insert = |id: &str, condition: &str| {
        format!(
            "insert into ticket select {id}, min(k) from generate_series(1, 99) k, synapsedb.shards
            where shard = synapsedb.shard_of(k) and {} {condition} returning id",
            sharded.nodes[0]
        )
    };
    let next = "nextval('ticket_id_seq')";
    let (draw, local) = (format!("select {next}"), insert(next, "= owner"));
    retry(&fast, &local).await;
    let late = retry(&slow, &draw).await.concat();
    // The node's own index does not contain this row.
    let used = retry(session, &insert(next, "<> all (replicas)")).await.concat();
    retry(&repeater, &format!("select setval('ticket_id_seq', {used}, false), {next}")).await;
    retry(&fast, &local).await;
    run(&slow, &insert(&late, "= owner")).await.unwrap();
    let (sqlstate, message) = run(&repeater, &insert(&used, "= owner")).await.unwrap_err();
    assert!(sqlstate == "40001" && message.contains("might already exist"), "{message}");
    retry(&repeater, &local).await;
}

/// A session inserts its own earlier values again, either explicitly or from a sequence that was set back.
async fn repeated_values(sharded: &Sharded, session: &Session) {
    let direct = sharded.cluster.node(sharded.nodes[0]).session().await;
    let insert = |id: &str| {
        format!(
            "insert into ticket values ({id}, (select min(k) from generate_series(1, 99) k, synapsedb.shards
            where shard = synapsedb.shard_of(k) and owner = {})) returning id",
            sharded.nodes[0]
        )
    };
    let drawn = insert("default");
    for (cache, rows) in [(1, 1), (20, 3)] {
        retry(session, &format!("alter sequence ticket_id_seq cache {cache}")).await;
        let ids = attempt(&direct, &vec![drawn.as_str(); rows]).await.unwrap();
        retry(&direct, &format!("select setval('ticket_id_seq', {}, false)", ids[0])).await;
        let id = retry(&direct, &drawn).await.concat();
        assert!(!ids.contains(&id), "{id} is repeated");
        assert_refused(&direct, &insert(&id), "must come from sequence").await;
        let twice = format!("{drawn}; {}", insert("currval('ticket_id_seq')"));
        assert_refused(&direct, &twice, "must come from sequence").await;
    }
    // A crash empties the unlogged record of the inserted values.
    let used = retry(&direct, &drawn).await.concat();
    let erase = format!(
        "select setval('public.ticket_id_seq', {used}, false), synapsedb.run_locally(command)
        from unnest(array['delete from synapsedb.drawn_value',
            format('alter sequence %s restart', synapsedb.mark_of('public.ticket_id_seq'::regclass))]) command"
    );
    sharded.cluster.node(sharded.nodes[0]).agent_server().sql(&erase).await;
    retry(&direct, "discard sequences").await;
    assert_ne!(retry(&direct, &drawn).await.concat(), used);
}

async fn serial_keys(sharded: &Sharded, session: &Session) {
    let primary = sharded.cluster.node(sharded.nodes[0]).session().await;
    // These run on the primary, and on the owners.
    let computed =
        |k| format!("insert into ticket (k) select k from item where k + 0 = {k} returning id");
    let keyed = |k| format!("insert into ticket (k) values ({k}) returning id");
    let mut ids = retry(session, "select id from ticket").await;
    let mut insert = async |sql: String| {
        let id = retry(session, &sql).await.concat();
        assert!(!ids.contains(&id), "{sql} repeats {id}");
        ids.push(id.clone());
        id
    };
    let mut positions = vec![insert(computed(1)).await, "1".to_owned()];
    insert(computed(1)).await;
    for k in sharded.keys {
        positions.push(insert(keyed(k)).await);
    }
    for position in positions {
        retry(&primary, &format!("select setval('ticket_id_seq', {position}, false)")).await;
        for k in sharded.keys {
            insert(computed(k)).await;
            insert(keyed(k)).await;
        }
    }
    assert_refused(
        session,
        "alter sequence ticket_id_seq increment -1 minvalue -2000000000",
        "repeat its values",
    )
    .await;
    attempt(session, &["begin", "truncate ticket restart identity", &computed(1), "commit"])
        .await
        .unwrap();
}
