//! With default settings, parallel apply runs only while slow reads cause a backlog.

use std::time::Duration;

use synapsedb_dev::eventually;
use synapsedb_dev::parallel_apply::TRANSACTIONS;

use super::fixture::repeated;
use crate::NOTICED;

/// The index exceeds the replica's buffer cache, and prefetching does not cover it.
const SCHEMA: &str = "
    create table article (id int primary key, words text[] collate \"C\");
    create function words(id int) returns text[] language sql as $$
        select array_agg(rpad(md5(id || ' ' || n), 400)) from generate_series(1, 4) n $$;
    insert into article select -id, words(-id) from generate_series(1, 12000) id;
    create index on article using gin (words) with (fastupdate = off)";

#[tokio::test(flavor = "multi_thread")]
async fn a_backlog_on_a_cold_index_starts_workers_until_it_is_applied() {
    let Some(hosts) = crate::hosts(2) else { return };
    hosts.set_env(2, "SYNAPSEDB_POSTGRES__SHARED_BUFFERS_MB", "16");
    hosts.set_env(2, "SYNAPSEDB_REPLICATION__PARALLEL_APPLY_FORCE", "false");
    hosts.create(2).await;
    let shows = async |sql: &str, expected: &str| {
        eventually(sql, NOTICED, async || hosts.server(2).shows(sql, &[expected]).await).await;
    };
    hosts.server(1).sql(SCHEMA).await;
    shows("select count(*) from article", "12000").await;
    assert_eq!(hosts.metric(2, TRANSACTIONS).await, 0.0);

    hosts.set_read_latency(2, Duration::from_millis(10));
    hosts.server(1).sql(&repeated(1000, "insert into article values (i, words(i))")).await;
    shows("select max(id) from article", "1000").await;
    hosts.set_read_latency(2, Duration::ZERO);
    let count = hosts.metric(2, TRANSACTIONS).await;
    assert!(count > 500.0, "{count} transactions were applied in parallel");
    shows("select count(*) from article", "13000").await;
    shows("select count(*) from pg_stat_activity where application_name like '% parallel'", "0")
        .await;
}
