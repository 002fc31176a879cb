//! Stops the writes on the source with a trigger on each table. Readers continue.
//!
//! `default_transaction_read_only` would not do: some drivers start every transaction with `BEGIN READ WRITE`.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use synapsedb_pg::client::Client;
use synapsedb_pg::quote;
use tokio::time::sleep;
use tokio_postgres::error::SqlState;

use crate::agent::Context;
use crate::tables::{enumerate, texts};

/// How long open transactions can finish after the fence has closed.
const GRACE: Duration = Duration::from_secs(2);
/// How long the application may queue behind a lock request. Autovacuum gives way after `deadlock_timeout`.
pub(super) const BLOCKED_MAX: Duration = Duration::from_millis(1500);
const LOCK_ATTEMPTS: u32 = 20;

/// Fails if subscriptions write to the source. Apply workers fire no statement triggers, so the source would receive
/// rows that the cluster never gets.
pub(super) async fn refuse_subscriptions(remote: &Client) -> Result<()> {
    let names = texts(remote, include_str!("subscriptions.sql")).await?;
    ensure!(
        names.is_empty(),
        "the cutover cannot stop the writes of these subscriptions: {}. Disable them on the source",
        enumerate(&names)
    );
    Ok(())
}

/// Creates an open fence. It exempts pglogical, which applies the truncations of a link without a snapshot and so
/// cannot even call the function.
pub(super) async fn create(Context { name, .. }: &Context, remote: &Client) -> Result<()> {
    remote.batch_execute(&quote::fill(include_str!("fence.sql"), &[("name", name)])).await?;
    for table in remote.query(include_str!("unfenced.sql"), &[name]).await? {
        let (table, events) = (table.get(0), "insert or update or delete or truncate");
        lock(remote, table, "share row exclusive").await?;
        let sql = format!(
            "create trigger {name} before {events} on {table}
            when (current_setting('application_name') !~ '^pglogical apply ') execute function {name}.refuse_write();
            alter table only {table} enable always trigger {name}; commit"
        );
        remote.batch_execute(&sql).await?;
    }
    Ok(())
}

/// Closes the fence, and waits until no transaction can commit a write. A writer locks its table before the trigger
/// fires.
pub(super) async fn close(Context { name, .. }: &Context, remote: &Client) -> Result<()> {
    remote.batch_execute(&format!("select setval('{name}.is_closed', 1)")).await?;
    let (closed, mut writers) = (Instant::now(), None::<Vec<String>>);
    loop {
        let row = remote.query_one(include_str!("writers.sql"), &[name, &writers]).await?;
        let Some(backends) = row.get::<_, Option<Vec<i32>>>(1) else { return Ok(()) };
        writers = row.get(0);
        if closed.elapsed() > GRACE {
            let terminated = remote
                .query("select pg_terminate_backend(unnest($1::integer[]))", &[&backends])
                .await;
            terminated.context("could not end an open transaction on the source")?;
        }
        sleep(Duration::from_millis(10)).await;
    }
}

/// Opens the fence, if it exists.
pub(super) async fn open(Context { name, .. }: &Context, remote: &Client) -> Result<()> {
    Ok(remote.batch_execute(&format!("select setval(to_regclass('{name}.is_closed'), 0)")).await?)
}

pub(super) async fn remove(
    context @ Context { name, .. }: &Context,
    remote: &Client,
) -> Result<()> {
    open(context, remote).await?;
    for table in texts(
        remote,
        &format!("select tgrelid::regclass::text from pg_trigger where tgname = '{name}'"),
    )
    .await?
    {
        lock(remote, &table, "access exclusive").await?;
        remote.batch_execute(&format!("drop trigger {name} on {table}; commit")).await?;
    }
    Ok(remote.batch_execute(&format!("drop schema if exists {name} cascade")).await?)
}

/// Starts a transaction that locks a table, and returns the time of the longest attempt. With only one lock, it
/// cannot deadlock with the application, and a frozen agent loses it.
pub(super) async fn lock(remote: &Client, table: &str, mode: &str) -> Result<Duration> {
    let sql = format!(
        "begin; set local lock_timeout = {}; set local idle_in_transaction_session_timeout = '10s';
        lock table only {table} in {mode} mode",
        BLOCKED_MAX.as_millis()
    );
    let started = Instant::now();
    for _ in 0..LOCK_ATTEMPTS {
        match remote.batch_execute(&sql).await {
            Err(error) if error.code() == Some(&SqlState::LOCK_NOT_AVAILABLE) => {
                remote.batch_execute("rollback").await?
            }
            result => return Ok(result.map(|()| started.elapsed().min(BLOCKED_MAX))?),
        }
        sleep(BLOCKED_MAX).await;
    }
    anyhow::bail!(
        "could not lock table {table} on the source; wait until its long transactions have ended"
    )
}
