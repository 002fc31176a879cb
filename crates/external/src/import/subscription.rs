//! The slot on the source, and the subscription on the import's node.

use std::time::Duration;

use anyhow::{Context as _, Result};
use synapsedb_cluster::postgres::settings;
use synapsedb_jobs::Assignment;
use synapsedb_pg::client::Client;
use synapsedb_pg::conn::Connection;
use synapsedb_pg::quote;
use tokio::time::sleep;

use super::publication;
use crate::agent::Context;
use crate::slots;
use crate::tables::texts;

/// Creates the slot. Returns the name of its snapshot, which is valid while the connection is open.
pub(super) async fn create_slot(context: &Context) -> Result<(Connection, String)> {
    let (remote, name) = (context.remote().await?, &context.name);
    drop_remote(context, &remote).await?;
    publication::create(context, &remote).await?;
    let mut connection = Connection::connect(context.remote_login().await?, true).await?;
    let rows = connection
        .query(&format!("CREATE_REPLICATION_SLOT {name} LOGICAL pgoutput EXPORT_SNAPSHOT"))
        .await?;
    let snapshot = rows
        .first()
        .and_then(|row| row.text(2))
        .context("the source exported no snapshot")?
        .to_owned();
    Ok((connection, snapshot))
}

/// Creates the subscription, and waits until it has applied the changes since the snapshot.
pub(super) async fn start(context: &Context, step: &Assignment) -> Result<String> {
    let (remote, local, name) = (context.remote().await?, context.unlogged().await?, &context.name);
    if !exists(context, &local).await? {
        // From version 16, changes are applied as the table's owner, which must not be subject to policies.
        let sql = "select ', run_as_owner' from pg_class
            where relforcerowsecurity and current_setting('server_version_num')::integer >= 160000 limit 1";
        let option = texts(&local, sql).await?.concat();
        // The subscriber reads amounts of money in its own locale.
        let sql = "select coalesce((select setting from pg_file_settings where name = 'lc_monetary' and applied), 'C')";
        let locale = texts(&local, sql).await?.concat();
        let locale =
            if locale.starts_with("C.") || locale.starts_with("en_US") { "C" } else { &locale };
        let source = quote::literal(
            &settings::with(context.remote_login().await?, &[("lc_monetary", locale)]).conninfo(),
        );
        let sql = format!(
            "create subscription {name} connection {source} publication {name}
            with (create_slot = false, copy_data = false, streaming = off{option})"
        );
        local.batch_execute(&sql).await.context("could not create the subscription")?;
    }
    let caught_up = async {
        catch_up(context, &remote, &local).await?;
        context.agent.await_nodes().await;
        Ok("Applied the changes since the copy.".to_owned())
    };
    tokio::select! {
        result = caught_up => result,
        result = monitor(context, step) => result,
    }
}

/// Waits until this node has applied what the source has committed. Neither session may be in a transaction.
pub(super) async fn catch_up(context: &Context, remote: &Client, local: &Client) -> Result<()> {
    let marker = "select pg_logical_emit_message(true, 'synapsedb.import', '')::text";
    let position = texts(remote, marker).await?.concat();
    // The worker has applied all earlier transactions when it receives a later position.
    let sql =
        "select from pg_stat_subscription where subname = $1 and received_lsn >= $2::text::pg_lsn";
    let mut pause = Duration::from_millis(1);
    while local.query_again(sql, &[&context.name, &position]).await?.is_empty() {
        sleep(pause).await;
        pause = (2 * pause).min(Duration::from_millis(50));
    }
    Ok(())
}

/// Reports the lag. Returns only with an error.
pub(super) async fn monitor(context: &Context, step: &Assignment) -> Result<String> {
    let (remote, local, name) = (context.remote().await?, context.local().await?, &context.name);
    let (node, mut errors_seen, mut quiet_for) = (context.agent.node(), 0, u32::MAX);
    loop {
        let slot = slots::lag(&remote, &format!("slot_name = '{name}'")).await?;
        let (lag, _) =
            slot.context("the replication slot on the source was dropped or has lost its WAL")?;
        let errors = apply_errors(context, &local).await?;
        quiet_for = if std::mem::replace(&mut errors_seen, errors) < errors {
            0
        } else {
            quiet_for.saturating_add(1)
        };
        let state = match quiet_for < 10 {
            true => format!("changes cannot be applied (see the log of PostgreSQL on node {node})"),
            false => "streaming changes".to_owned(),
        };
        step.report(0, 0, format!("{state}, {} kB behind", lag >> 10));
        sleep(Duration::from_secs(1)).await;
    }
}

pub(super) async fn apply_errors(context: &Context, local: &Client) -> Result<i64> {
    let sql = "select apply_error_count from pg_stat_subscription_stats where subname = $1";
    let rows = local.query_again(sql, &[&context.name]).await?;
    Ok(rows.first().context("the subscription was dropped, or its node was reseeded")?.get(0))
}

pub(super) async fn drop_remote(Context { name, .. }: &Context, remote: &Client) -> Result<()> {
    slots::drop(remote, &format!("slot_name = '{name}'")).await?;
    Ok(remote.batch_execute(&format!("drop publication if exists {name}")).await?)
}

/// Drops the local subscription without connecting to the source.
pub(super) async fn drop_local(context: &Context, local: &Client) -> Result<()> {
    if exists(context, local).await? {
        let object = format!("subscription {}", context.name);
        local
            .batch_execute(&format!(
                "alter {object} disable; alter {object} set (slot_name = none)"
            ))
            .await?;
        local.batch_execute(&format!("drop {object}")).await?;
    }
    Ok(())
}

async fn exists(context: &Context, local: &Client) -> Result<bool> {
    Ok(local
        .query_opt("select from pg_subscription where subname = $1", &[&context.name])
        .await?
        .is_some())
}
