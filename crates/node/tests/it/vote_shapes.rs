//! Votes on global transactions: every kind of table and change is prepared as the origin wrote it, and row versions
//! and constraints hold against writes that the origin has not seen.

use synapsedb_dev::client::{Session, words};
use synapsedb_dev::shared::Borrowed;
use synapsedb_dev::{Cluster, Node, Shared, eventually, transactions};
use tokio::sync::{Mutex, MutexGuard};

use crate::{NOTICED, binary};

static CLUSTER: Shared = Shared::new();
/// Serializes the tests, because they hold back replication.
static TURN: Mutex<()> = Mutex::const_new(());

/// A node applies a row of `gate`, and whatever follows it, only while no session holds advisory lock 7 there.
const GATE: &str = "create table gate (n int);
    create function wait_at_gate() returns trigger language plpgsql as $$ begin
        while not pg_try_advisory_xact_lock_shared(7) loop perform pg_sleep(0.05); end loop;
        return new;
    end $$;
    create trigger wait_at_gate before insert on gate for each row execute function wait_at_gate();
    alter table gate enable replica trigger wait_at_gate";

struct Votes {
    cluster: Borrowed,
    /// The node behind the write endpoint.
    origin: u16,
    _turn: MutexGuard<'static, ()>,
}

impl Votes {
    /// The cluster, after all nodes have applied `setup`.
    async fn with(setup: &str) -> Self {
        let turn = TURN.lock().await;
        let configure = |cluster: &Cluster| {
            cluster.nodes().iter().for_each(transactions::tolerate_stalls);
            cluster.nodes().iter().for_each(crate::failover::tolerate_silence);
        };
        let cluster = CLUSTER.configured(binary(), configure).await;
        if cluster.node(1).value("select to_regclass('gate') is null").await == "t" {
            cluster.write_endpoint().sql(GATE).await;
            transactions::warm_up(&cluster, &cluster.write_endpoint()).await;
        }
        let port = cluster.write_endpoint().value("show port").await;
        let origin = cluster.nodes().iter().find(|node| node.server().port.to_string() == port);
        let votes = Self { origin: origin.unwrap().number(), cluster, _turn: turn };
        votes.set_up(setup).await;
        votes
    }

    /// Runs `sql` on the origin, and waits until all nodes have applied it.
    async fn set_up(&self, sql: &str) {
        self.origin().sql(sql).await;
        self.catch_up(self.origin()).await;
    }

    fn origin(&self) -> &Node {
        self.cluster.node(self.origin)
    }

    fn voter(&self) -> &Node {
        self.cluster.node(self.origin % 3 + 1)
    }

    /// Waits until all nodes have applied what this node has committed.
    async fn catch_up(&self, node: &Node) {
        node.sql("insert into gate select coalesce(max(n), 0) + 1 from gate").await;
        self.cluster.all_show_as(node.number(), "select max(n) from gate").await;
    }

    async fn try_commit(&self, sql: &str) -> Result<(), String> {
        let session = self.cluster.write_endpoint().session().await;
        for statement in ["set synapsedb.commit_scope = 'all'", "begin", sql] {
            session.rows(statement).await.unwrap_or_else(|error| panic!("{}", words(&error)));
        }
        session.rows("commit").await.map(drop).map_err(|error| words(&error))
    }

    /// Commits on all nodes. On a saturated machine, a vote can time out.
    async fn commit(&self, sql: &str) {
        eventually(sql, NOTICED, async || self.try_commit(sql).await).await;
    }

    async fn assert_equal(&self, tables: &[&str]) {
        for table in tables {
            let checksum = format!("select count(*), sum(hashtext(t::text)) from {table} t");
            self.cluster.all_show_as(self.origin, &checksum).await;
        }
    }

    /// Commits the conflicting transaction `rival` on a voter. The origin does not apply that transaction while the
    /// returned session is open.
    async fn commit_unseen(&self, rival: &str) -> Session {
        let gate = self.origin().session().await;
        gate.rows("select pg_advisory_lock(7)").await.unwrap();
        self.voter().sql("insert into gate values (0)").await;
        self.voter().sql(rival).await;
        gate
    }

    /// Asserts that `sql` loses to the unseen conflicting transaction `rival`, with an error that mentions `name`.
    async fn assert_loses(&self, rival: &str, sql: &str, name: &str) {
        let gate = self.commit_unseen(rival).await;
        eventually(sql, NOTICED, async || {
            let error = self.try_commit(sql).await.expect_err(sql);
            if error.contains("40001") && error.contains(name) { Ok(()) } else { Err(error) }
        })
        .await;
        drop(gate);
        self.catch_up(self.voter()).await;
    }

    /// Begins a transaction on a voter.
    async fn open_rival(&self, sql: &str) -> Session {
        let rival = self.voter().session().await;
        rival.rows(&format!("begin; set constraints all immediate; {sql}")).await.unwrap();
        rival
    }

    /// Asserts that the vote on `sql` waits for the open transaction `rival`, and fails when `rival` commits.
    async fn assert_waits_and_loses(&self, rival: &str, sql: &str) {
        let rival = self.open_rival(rival).await;
        let waits = "select count(*) from pg_stat_activity
            where application_name = 'synapsedb vote' and wait_event_type = 'Lock'";
        let agent = self.voter().agent_server();
        let mut commit = std::pin::pin!(self.try_commit(sql));
        let early = tokio::select! {
            result = &mut commit => Some(result),
            () = eventually("the vote waits", NOTICED, async || agent.shows(waits, &["1"]).await) => None,
        };
        assert!(early != Some(Ok(())), "{sql}");
        rival.rows("commit").await.unwrap();
        let result = match early {
            Some(timed_out) => timed_out,
            None => commit.await,
        };
        let error = result.expect_err(sql);
        assert!(error.contains("40001"), "{error}");
        self.catch_up(self.voter()).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_kind_of_column_and_key_is_prepared_as_the_origin_wrote_it() {
    let votes = Votes::with(
        "create type mood as enum ('calm', 'tense');
         create domain positive as int not null check (value > 0);
         create table typed (id numeric primary key, m mood, p positive, c char(3), b bit(3), j json, a text[],
             twice numeric generated always as (id * 2) stored);
         create table numbered (id int generated always as identity primary key, title text, body text);
         alter table numbered alter body set storage external;
         insert into numbered (title, body) select 'old', repeat(n::text, 10000) from generate_series(1, 3) n;
         create table seats (id int primary key, seat text unique);
         insert into seats values (1, 'a'), (2, 'b');
         create table by_index (code text not null unique, n int);
         alter table by_index replica identity using index by_index_code_key;
         create table no_columns ();
         create table emptied (id int primary key) partition by hash (id);
         create table emptied_0 partition of emptied for values with (modulus 1, remainder 0);
         insert into emptied values (1), (2);
         create table emptied_too (id int references emptied) partition by hash (id);
         create table emptied_too_0 partition of emptied_too for values with (modulus 1, remainder 0);
         insert into emptied_too values (1);
         create domain known_mood as mood;
         create table by_mood (m known_mood primary key, plain mood unique, other known_mood unique deferrable);
         create table moody (id int primary key, m mood references by_mood (plain) on delete cascade);
         create table written (locations int unique deferrable, numbers int)",
    )
    .await;
    for sql in [
        r#"insert into typed values (1, 'calm', 1, 'a', '101', '{"a":  1}', array['it''s \', null, '$1']),
               (2, null, 2, null, null, null, null);
           update typed set id = 1.0 where id = 1; update typed set p = 5; delete from typed where id = 2;
           insert into typed (id, p) values (2.0, 3)"#,
        "update numbered set title = 'new'; update numbered set id = default where body like '2%';
         insert into numbered (body) values ('it''s \\' || repeat('€', 1000000))",
        "update seats set seat = 'spare' where id = 1; update seats set seat = 'a' where id = 2;
         update seats set seat = 'b' where id = 1; update seats set id = id + 10",
        "insert into by_index values ('a', 1), ('b', 2); update by_index set code = 'c' where n = 1;
         delete from by_index where n = 2; insert into no_columns default values",
        "insert into emptied values (3); truncate emptied, emptied_too; insert into emptied values (1)",
        "insert into by_mood values ('calm', 'calm'), ('tense', 'tense');
         insert into moody values (1, 'calm'), (2, 'tense');
         update by_mood set other = m; delete from by_mood where m::mood = 'calm'",
        "insert into written values (1, 1), (2, 2); update written set locations = 3 - locations",
    ] {
        votes.commit(sql).await;
    }
    let tables = ["typed", "numbered", "seats", "by_index", "no_columns", "emptied"];
    votes.assert_equal(&tables).await;
    votes.assert_equal(&["emptied_too", "by_mood", "moody", "written"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn expressions_are_evaluated_with_the_settings_of_the_writer() {
    let votes = Votes::with(
        "create function local_hour(timestamptz) returns int immutable language plpgsql
             as 'begin return extract(hour from $1); end';
         create table zoned (at timestamptz primary key, other timestamptz, n int,
             hour int generated always as (local_hour(other)) stored);
         create table zoned_numbered (like zoned including all, id int generated always as identity);
         create table zoned_keyless (at timestamptz references zoned, n int, check (local_hour(at) = 9))",
    )
    .await;
    votes.commit(
            "set local timezone = 'Asia/Tokyo'; set local datestyle = 'SQL, DMY';
             insert into zoned values ('2020-01-02 09:00', '2020-01-02 09:00', 1);
             insert into zoned_keyless select at, n from zoned; update zoned_keyless set n = 2;
             set local timezone = 'America/Lima'; insert into zoned values ('2020-01-03', '2020-01-03 07:00', 2);
             update zoned set n = n + 10",
        ).await;
    votes.cluster.all_show("select n, hour from zoned order by n", &["11|9", "12|7"]).await;
    votes.commit("set local timezone = 'Asia/Tokyo'; update zoned set other = other").await;
    votes.cluster.all_show("select hour from zoned order by n", &["9", "21"]).await;
    votes.assert_equal(&["zoned_keyless"]).await;
    let insert = "insert into zoned_numbered (at, other) values (now(), '2020-01-02 09:00')";
    votes.commit(&format!("set local timezone = 'Asia/Tokyo'; {insert}")).await;
    votes.commit("set local timezone = 'UTC'; update zoned_numbered set id = default").await;
    votes.assert_equal(&["zoned_numbered"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn large_and_interleaved_changes_are_prepared() {
    let votes = Votes::with(
        "create table orders (id int primary key, n int);
         create table lines (id int primary key, parent int references orders on delete cascade);
         create index on lines (parent);
         insert into orders select generate_series(1, 6000, 2), 0;
         create table heap as select n, repeat('x', 200) as filler from generate_series(1, 20000) n",
    )
    .await;
    let upserts = "do $$ begin for i in 1..6000 loop
            insert into orders values (i, 0) on conflict (id) do update set n = 1;
            insert into lines values (i, i);
            update orders set n = n + 1 where id = i;
        end loop; end $$";
    votes.commit(upserts).await;
    votes.assert_equal(&["orders", "lines"]).await;
    votes.commit("delete from orders where id > 10").await;
    votes.assert_equal(&["orders", "lines"]).await;
    // With a scan per change, this would take many minutes.
    let merge = "merge into heap using generate_series(1, 22000) s on n = s
        when matched and n % 2 = 0 then delete when matched then update set n = -n
        when not matched then insert values (s, 'new')";
    let commit = votes.commit(merge);
    tokio::time::timeout(std::time::Duration::from_secs(120), commit).await.expect(merge);
    votes.assert_equal(&["heap"]).await;
}

/// Repeats `pattern` for the 1,500 columns of a wide table, whose numbers replace `#`.
fn for_each_column(pattern: &str) -> String {
    let parts = (1..=1500).map(|number| pattern.replace('#', &number.to_string()));
    parts.collect::<Vec<_>>().join(", ")
}

#[tokio::test(flavor = "multi_thread")]
async fn wide_tables_are_prepared_with_and_without_a_key() {
    let (columns, values) = (for_each_column("c# int"), for_each_column("n + #"));
    let votes = Votes::with(&format!(
        "create table wide (id int primary key, {columns}); create table wide_bag (id int, {columns})"
    ))
    .await;
    for table in ["wide", "wide_bag"] {
        // Few rows use a prepared statement, and many rows do not.
        for (first, last) in [(1, 1), (2, 4), (5, 24)] {
            let sql = format!(
                "insert into {table} select n, {values} from generate_series({first}, {last}) n;
                 update {table} set c1 = null, c1500 = -c1500 where id >= {first};
                 delete from {table} where id = {last}"
            );
            votes.commit(&sql).await;
        }
        let sql = format!("select count(*), count(c1), sum(c750), sum(c1500) from {table}");
        votes.cluster.all_show(&sql, &["21|0|16021|-31771"]).await;
        votes.assert_equal(&[table]).await;
    }
    let (rival, sql) =
        ("update wide set c2 = 0 where id = 2", "update wide set c3 = 0 where id = 2");
    votes.assert_loses(rival, sql, "wide").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_prepared_statement_of_a_vote_follows_changes_of_its_table() {
    let votes = Votes::with("select").await;
    let role =
        format!("create role late_owner; grant late_owner to {}", votes.origin().server().user);
    votes.origin().agent_server().sql(&role).await;
    let has_role = "select count(*) from pg_roles where rolname = 'late_owner'";
    votes.cluster.all_show(has_role, &["1"]).await;
    let table = "create schema altered authorization late_owner; set role late_owner;
        create table altered.t (id int primary key, n int, writer text); reset role";
    votes.set_up(table).await;
    votes.commit("insert into altered.t values (1, 1, 'client')").await;
    votes.set_up("alter table altered.t alter n type text").await;
    votes.commit("insert into altered.t values (2, 'two', 'client')").await;
    // Only the voter gets the trigger, so its agent is not notified that the table now has user code.
    let trigger = "begin; set local session_replication_role = replica;
        create function altered.sign() returns trigger language plpgsql as $$ begin
            if new.n = 'refused' then
                execute 'deallocate all';
                raise exception 'refused';
            end if;
            new.writer := current_user;
            return new;
        end $$;
        create trigger sign before insert on altered.t for each row execute function altered.sign();
        alter table altered.t enable replica trigger sign; commit";
    votes.voter().agent_server().sql(trigger).await;
    votes.commit("insert into altered.t values (3, 'three', 'client')").await;
    // The session must not rely on its prepared statements after an error in the owner's code.
    votes.try_commit("insert into altered.t values (4, 'refused', 'client')").await.unwrap_err();
    votes.commit("insert into altered.t values (5, 'five', 'client')").await;
    let rows = ["1|client", "two|client", "three|late_owner", "five|late_owner"];
    eventually("the voter commits", NOTICED, async || {
        votes.voter().shows("select n, writer from altered.t order by id", &rows).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn code_of_a_table_runs_as_its_owner() {
    let votes = Votes::with("select").await;
    let role =
        format!("create role vote_owner; grant vote_owner to {}", votes.origin().server().user);
    votes.origin().agent_server().sql(&role).await;
    votes
        .cluster
        .all_show("select count(*) from pg_roles where rolname = 'vote_owner'", &["1"])
        .await;
    votes.set_up(
        "create schema owned authorization vote_owner; set role vote_owner;
         create function owned.is_small(int) returns bool language plpgsql immutable as 'begin return $1 < 9; end';
         set search_path = owned;
         create function owned.is_valid(int) returns bool language plpgsql immutable
             as 'begin return is_small($1); end';
         create table owned.t (id int primary key check (owned.is_valid(id)), writer text);
         create function owned.sign() returns trigger language plpgsql
             as 'begin new.writer := current_user; return new; end';
         create trigger sign before insert on owned.t for each row execute function owned.sign();
         alter table owned.t enable replica trigger sign;
         reset role; reset search_path",
    )
    .await;
    votes.commit("set local search_path = owned; insert into t values (1, 'client')").await;
    eventually("the voter commits", NOTICED, async || {
        votes.voter().shows("select writer from owned.t", &["vote_owner"]).await
    })
    .await;
    // The check of a foreign key must not evaluate the other table's domain, which fails for any other role.
    let keys = "create table public.guarded (id int primary key); insert into public.guarded values (1), (2);
        grant references on public.guarded to vote_owner; set role vote_owner;
        create domain owned.mine as int check (value is null or current_user = 'vote_owner');
        create domain owned.nested as owned.mine;
        create table owned.child (id int primary key, parent owned.nested references public.guarded);
        create table owned.parent (id owned.nested primary key); insert into owned.parent values (1);
        reset role; create table public.follower (id int primary key references owned.parent)";
    votes.set_up(keys).await;
    let sql = "set local role vote_owner; insert into owned.child values (1, 1); delete from owned.parent; reset role";
    votes.commit(sql).await;
    votes.cluster.all_show("select count(*) from owned.child", &["1"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_without_a_key_are_found_by_their_values_and_locked_duplicates_are_skipped() {
    let votes = Votes::with(
        "create table bag (n int, note text);
         insert into bag values (1, 'twin'), (1, 'twin'), (2, null), (3, null), (9, 'single')",
    )
    .await;
    let rival = votes.open_rival("select from bag where n = 1 limit 1 for update").await;
    votes.commit("delete from bag where ctid = (select min(ctid) from bag where n = 1)").await;
    drop(rival);
    votes
        .commit("update bag set n = n + 1 where n < 9; update bag set n = n + 1 where n < 9")
        .await;
    votes.cluster.all_show("select n from bag order by n", &["3", "4", "5", "9"]).await;
    let (rival, sql) = ("update bag set n = 10 where n = 9", "update bag set n = 11 where n = 9");
    votes.assert_loses(rival, sql, "bag").await;
    // An equal row that the writer has not seen is another row.
    let rival = "delete from bag where n = 3; insert into bag values (3, 'twin')";
    votes.assert_loses(rival, "delete from bag where n = 3", "bag").await;
    let gate = votes.commit_unseen("insert into bag values (4, null)").await;
    votes.commit("delete from bag where n = 4").await;
    drop(gate);
    votes.cluster.all_show("select n from bag where n < 9 order by n", &["3", "4", "5"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unseen_write_conflicts_only_with_writes_to_the_same_row() {
    let votes = Votes::with(
        "create table counters (id int primary key, n int);
         insert into counters select generate_series(1, 3), 0",
    )
    .await;
    let add = "update counters set n = n + 1 where id = 1";
    let in_savepoint = format!("begin; savepoint s; {add}; release s; commit");
    for (rival, sql) in [
        (add, add),
        (&in_savepoint, "delete from counters where id = 1"),
        ("delete from counters where id = 3", "update counters set n = 1 where id = 3"),
        ("insert into counters values (4, 0)", "truncate counters"),
    ] {
        votes.assert_loses(rival, sql, "counters").await;
    }
    votes.assert_waits_and_loses(add, add).await;
    let gate = votes.commit_unseen("update counters set n = 7 where id = 2").await;
    votes.commit(add).await;
    drop(gate);
    votes.cluster.all_show("select n from counters order by id", &["4", "7", "0"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn under_a_policy_an_unseen_write_is_a_conflict_although_its_row_is_gone() {
    let votes = Votes::with(
        "create table claims (id int primary key, n int); select synapsedb.set_policy('claims', 'first_write_wins')",
    )
    .await;
    let rival = "insert into claims values (1, 0); delete from claims";
    votes.assert_loses(rival, "insert into claims values (1, 1)", "claims").await;
    votes.commit("insert into claims values (1, 1); update claims set n = 2").await;
    votes.cluster.all_show("select n from claims", &["2"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_rewrite_does_not_hide_an_unseen_write() {
    let votes = Votes::with(
        "create table widened (id int primary key, n int); insert into widened values (1, 0), (2, 0)",
    )
    .await;
    let gate = votes.commit_unseen("update widened set n = 1 where id = 1").await;
    // A drain would wait for the unseen write.
    votes
        .origin()
        .sql("set synapsedb.ddl_drain = off; alter table widened alter n type bigint")
        .await;
    votes.commit("update widened set n = 2 where id = 2").await;
    let error = votes.try_commit("update widened set n = 2 where id = 1").await.unwrap_err();
    assert!(error.contains("40001"), "{error}");
    drop(gate);
    votes.cluster.all_show("select n from widened order by id", &["1", "2"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn foreign_keys_hold_against_unseen_and_uncommitted_writes() {
    let votes = Votes::with(
        "create table parents (id bigint primary key, note text) partition by hash (id);
         create table parents_0 partition of parents for values with (modulus 1, remainder 0);
         create table children (id int primary key,
             parent int constraint has_parent references parents on delete cascade deferrable initially deferred);
         insert into parents select generate_series(1, 6) union select 9999999999;
         insert into children values (1, 1)",
    )
    .await;
    let child = |id: u8| format!("insert into children values ({id}, {id})");
    let delete = |id: u8| format!("delete from parents where id = {id}");
    votes.assert_loses("insert into children values (11, 1)", &delete(1), "has_parent").await;
    votes.assert_loses(&delete(2), &child(2), "has_parent").await;
    votes.assert_waits_and_loses(&child(3), &delete(3)).await;
    votes.assert_waits_and_loses(&delete(4), &child(4)).await;
    // A child's lock on its parent does not exclude an update of the parent's other columns.
    let rival = votes.open_rival(&child(5)).await;
    votes.commit("update parents set note = 'new' where id = 5").await;
    drop(rival);
    votes.commit(&format!("{}; insert into parents values (7)", child(7))).await;
    votes.commit("delete from parents where id in (1, 9999999999)").await;
    votes.cluster.all_show("select id from children order by id", &["3", "7"]).await;
    votes.assert_equal(&["parents"]).await;
    // A foreign key that is added while the vote waits, after the voter has described the table.
    votes.origin().sql("create table late (id int primary key)").await;
    votes.catch_up(votes.origin()).await;
    votes.commit("insert into late values (3)").await;
    votes.cluster.all_show("select id from late", &["3"]).await;
    // A drain would hold up the insert before its vote.
    let add =
        "set synapsedb.ddl_drain = off; alter table late add foreign key (id) references children";
    votes.assert_waits_and_loses(add, "insert into late values (99)").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unique_and_exclusion_constraints_hold_whether_deferrable_or_not() {
    let votes = Votes::with("select").await;
    for (table, constraint) in [
        ("names", "unique (n)"),
        ("names_deferred", "unique (n) deferrable initially deferred"),
        ("slots", "exclude using gist (int4range(n, n + 1) with &&)"),
        ("slots_deferred", "exclude using gist (int4range(n, n + 1) with &&) deferrable"),
    ] {
        let setup = format!(
            "create table {table} (id int primary key, n int, constraint {table}_rule {constraint})"
        );
        votes.set_up(&setup).await;
        let insert = |id: u8, n: u8| format!("insert into {table} values ({id}, {n})");
        votes.assert_loses(&insert(1, 1), &insert(2, 1), &format!("{table}_rule")).await;
        votes.assert_waits_and_loses(&insert(3, 3), &insert(4, 3)).await;
        let unrelated = votes.open_rival(&insert(5, 5)).await;
        votes.commit(&insert(6, 6)).await;
        drop(unrelated);
        votes
            .cluster
            .all_show(&format!("select id from {table} order by id"), &["1", "3", "6"])
            .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn values_of_deferrable_constraints_can_be_swapped() {
    let votes = Votes::with(
        "create table ranks (id int primary key deferrable, rank int unique deferrable, name text);
         insert into ranks values (1, 1, 'a'), (2, 2, 'b')",
    )
    .await;
    votes.commit("update ranks set rank = 3 - rank").await;
    votes.commit("update ranks set id = 3 - id").await;
    votes.cluster.all_show("select * from ranks order by id", &["1|1|b", "2|2|a"]).await;
}
