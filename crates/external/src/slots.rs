//! Replication slots, which an SQL condition on `pg_replication_slots` selects.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use synapsedb_cluster::postgres::FLUSH_WAL;
use synapsedb_pg::client::Client;
use tokio_postgres::error::SqlState;

const DROP_ATTEMPTS: u32 = 200;
const DRAIN_TIMEOUT: Duration = Duration::from_secs(20);

/// Drops the slots, even if their consumer is connected.
pub(crate) async fn drop(client: &Client, condition: &str) -> Result<()> {
    let sql = format!(
        "select pg_terminate_backend(active_pid) from pg_replication_slots where {condition};
        select pg_drop_replication_slot(slot_name) from pg_replication_slots where {condition}"
    );
    for _ in 1..DROP_ATTEMPTS {
        match client.batch_execute(&sql).await {
            Err(error)
                if matches!(
                    error.code(),
                    Some(&SqlState::OBJECT_IN_USE | &SqlState::UNDEFINED_OBJECT)
                ) =>
            {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            result => return Ok(result?),
        }
    }
    Ok(client.batch_execute(&sql).await?)
}

/// The bytes of WAL that a slot's consumer has not applied, and whether it is connected. `None` if the slot does not
/// exist or has lost its WAL.
pub(crate) async fn lag(client: &Client, condition: &str) -> Result<Option<(u64, bool)>> {
    let sql = format!(
        "select greatest(pg_current_wal_lsn() - greatest(write_lsn, confirmed_flush_lsn), 0)::bigint,
            active and confirmed_flush_lsn is not null
        from pg_replication_slots s left join pg_stat_replication on pid = active_pid
        where {condition} and to_jsonb(s) ->> 'wal_status' is distinct from 'lost'"
    );
    Ok(client
        .query(&sql, &[])
        .await?
        .first()
        .map(|row| (row.get::<_, i64>(0).cast_unsigned(), row.get(1))))
}

/// Waits until a slot's consumer has applied what the server has committed.
pub(crate) async fn drain(client: &Client, condition: &str) -> Result<()> {
    let started = Instant::now();
    client.query(FLUSH_WAL, &[]).await?;
    let end: String =
        client.query_one("select pg_current_wal_flush_lsn()::text", &[]).await?.get(0);
    let sql = format!(
        "select from pg_replication_slots join pg_stat_replication on pid = active_pid
        where {condition} and write_lsn >= $1::text::pg_lsn"
    );
    while client.query(&sql, &[&end]).await?.is_empty() {
        ensure!(started.elapsed() < DRAIN_TIMEOUT, "a subscription is behind or down");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    Ok(())
}
