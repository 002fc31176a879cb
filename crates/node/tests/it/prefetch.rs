//! Prefetching on a replica whose tables exceed its buffer cache, and whose reads are slow.

use std::time::Duration;

use synapsedb_dev::eventually;
use synapsedb_dev::machines::HostCluster;

use crate::NOTICED;

/// Each row of `item` fills a page. `noted()` leaves a trace in the statistics if a prefetch session calls it.
const SCHEMA: &str = r#"
create table trace (n int);
create index trace_n on trace (n);
create function noted(int) returns int immutable language plpgsql set enable_seqscan = off as $$
begin
    if current_setting('application_name') like '%prefetch%' then
        perform from public.trace where n = 1;
    end if;
    return $1;
end $$;
create type color as enum ('red', 'dark "blue"');
create domain label as varchar(20) check (noted(length(value)) > 0);
create table item (id int, color color, token uuid, "Label" label, n int check (n >= noted(0)), pad text,
    primary key (id, color)) partition by range (id);
create table item_all partition of item default with (fillfactor = 10, autovacuum_enabled = off);
create index item_token on item_all (token);
create index item_label on item_all ("Label" collate "POSIX");
create table with_expression (id int primary key, n int);
create index on with_expression ((n + noted(1)));
create table with_predicate (id int primary key, n int);
create index on with_predicate (n) where n > noted(1);
create table with_statistics (id int primary key, n int);
create table mark (n int primary key)"#;

const ROWS: &str = r"
insert into item select g, (enum_range(null::color))[1 + g % 2], md5(g::text)::uuid, '{a\,' || g, 0, repeat('x', 500)
from generate_series(1, 4000) g";

const SMALL_TRANSACTIONS: &str = "
do $$ begin
    for i in 0..399 loop
        if i = 300 then
            create statistics added on (n + noted(1)) from with_statistics;
            commit;
        end if;
        update item set n = n + 1 where id between i * 10 + 1 and i * 10 + 10;
        insert into with_expression values (i, i);
        insert into with_predicate values (i, i);
        insert into with_statistics values (i, i);
        commit;
    end loop;
end $$";

async fn metric(hosts: &HostCluster, name: &str) -> f64 {
    hosts.metric(2, &format!("synapsedb_replication_{name}")).await
}

async fn await_value(hosts: &HostCluster, sql: &str, expected: &str) {
    eventually(sql, NOTICED, async || hosts.server(2).shows(sql, &[expected]).await).await;
}

/// Runs a statement on node 1, and returns how many keys node 2 has prefetched to apply it.
async fn prefetched_keys(hosts: &HostCluster, sql: &str) -> f64 {
    let before = metric(hosts, "prefetched_keys_total").await;
    hosts.server(1).sql(sql).await;
    let mark =
        hosts.server(1).value("insert into mark select count(*) from mark returning n").await;
    await_value(hosts, "select max(n) from mark", &mark).await;
    metric(hosts, "prefetched_keys_total").await - before
}

#[tokio::test(flavor = "multi_thread")]
async fn only_cold_data_is_prefetched_and_no_user_code_runs() {
    let Some(hosts) = crate::hosts(2) else { return };
    hosts.set_env(2, "SYNAPSEDB_POSTGRES__SHARED_BUFFERS_MB", "16");
    hosts.set_env(2, "SYNAPSEDB_REPLICATION__PREFETCH_SESSIONS_MAX", "8");
    // Background verification would scan `trace_n`, because it reads new tables with `enable_seqscan` off.
    for host in [1, 2] {
        hosts.set_env(host, "SYNAPSEDB_REPLICATION__VERIFY__BACKGROUND_PERCENT", "0");
    }
    hosts.create(2).await;
    hosts.server(1).sql(SCHEMA).await;
    assert_eq!(prefetched_keys(&hosts, ROWS).await, 0.0);

    // Each workload has 12,000 keys in the indexes of `item`.
    hosts.set_read_latency(2, Duration::from_millis(4));
    let keys = prefetched_keys(&hosts, "update item set n = n + 1").await;
    assert!(keys > 6000.0, "{keys} keys of a large transaction were prefetched");
    let sessions = metric(&hosts, "prefetch_sessions").await;
    assert!(sessions <= 8.0, "{sessions} sessions");
    let keys = prefetched_keys(&hosts, SMALL_TRANSACTIONS).await;
    assert!(keys > 6000.0, "{keys} keys of small transactions were prefetched");
    hosts.set_read_latency(2, Duration::ZERO);

    // A session reports its statistics when it ends.
    let open =
        "select count(*) from pg_stat_activity where application_name = 'synapsedb prefetch 1'";
    await_value(&hosts, open, "0").await;
    assert_eq!(metric(&hosts, "prefetch_sessions").await, 0.0);
    let found = "select count(*) from pg_stat_user_indexes
                 where indexrelname in ('item_token', 'item_label') and idx_tup_read > 4000";
    await_value(&hosts, found, "2").await;
    await_value(&hosts, "select count(*) from item where n = 2", "4000").await;
    let calls = "select idx_scan from pg_stat_user_indexes where indexrelname = 'trace_n'";
    assert_eq!(hosts.server(2).value(calls).await, "0");

    // An unguarded lookup does leave the trace.
    let unguarded = "set application_name = prefetch; select from with_statistics where id = 1";
    hosts.server(2).session().await.rows(unguarded).await.unwrap();
    await_value(&hosts, &format!("select ({calls}) > 0"), "t").await;
}
