//! Copies the rows of a snapshot in parallel. Large tables are divided into ranges of pages.

use std::pin::pin;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use bytes::{Bytes, BytesMut};
use futures_util::future::try_join_all;
use futures_util::{SinkExt as _, TryStreamExt as _};
use synapsedb_jobs::Assignment;
use synapsedb_pg::client::Client;
use synapsedb_pg::quote;

use super::schema;
use crate::agent::Context;
use crate::tables::{self, Table, texts};

/// The size of a range, and the data after which a transaction commits and waits for the other nodes.
const PART_BYTES: u64 = 32 << 20;
const MESSAGE_BYTES: usize = 64 << 10;

struct Part<'a> {
    table: &'a Table,
    condition: String,
    bytes: u64,
}

pub(super) async fn run(
    context: &Context,
    step: &Assignment,
    snapshot: &str,
    jobs: u8,
) -> Result<String> {
    let (started, remote, local) =
        (Instant::now(), open(context, snapshot).await?, context.local().await?);
    let tables = tables::list(&remote).await?;
    // The snapshot of an interrupted attempt no longer exists, so the rows copied from it must be removed.
    let earlier = "select pg_terminate_backend(pid, 60000) from pg_stat_activity
        where application_name = current_setting('application_name') and pid <> pg_backend_pid()";
    local.batch_execute(earlier).await?;
    let created = schema::table_names(context).await?;
    for name in tables.iter().map(|table| &table.name) {
        ensure!(created.contains(name), "table {name} was created on the source during the import");
        if local.query_opt(&format!("select from only {name} limit 1"), &[]).await?.is_some() {
            local.batch_execute(&format!("truncate only {name}")).await?;
        }
    }
    // Earlier versions would scan the whole table for each range.
    let has_ranges =
        texts(&remote, "show server_version_num").await?.concat().parse::<u32>()? >= 140_000;
    let parts: Vec<_> = tables.iter().flat_map(|table| divide(table, has_ranges)).collect();
    let total: u64 = parts.iter().map(|part| part.bytes).sum();
    let (next, bytes, rows) = (AtomicUsize::new(0), AtomicU64::new(0), AtomicU64::new(0));
    let worker = async |_| {
        let (remote, local) = (open(context, snapshot).await?, context.local().await?);
        while let Some(part) = parts.get(next.fetch_add(1, Relaxed)) {
            let report = |count| {
                let activity = format!(
                    "MiB, {} rows; copying {}",
                    rows.fetch_add(count, Relaxed) + count,
                    part.table.name
                );
                step.report(bytes.load(Relaxed) >> 20, total.div_ceil(1 << 20), activity);
            };
            report(0);
            let copied = part.copy(context, &remote, &local, report).await;
            copied.with_context(|| format!("could not copy table {}", part.table.name))?;
            bytes.fetch_add(part.bytes, Relaxed);
        }
        anyhow::Ok(())
    };
    try_join_all((0..jobs.max(1)).map(worker)).await?;
    Ok(format!("Copied {} rows in {:.1} s.", rows.into_inner(), started.elapsed().as_secs_f64()))
}

async fn open(context: &Context, snapshot: &str) -> Result<Client> {
    let (client, snapshot) = (context.remote().await?, quote::literal(snapshot));
    client
        .batch_execute(&format!(
            "begin isolation level repeatable read; set transaction snapshot {snapshot}"
        ))
        .await?;
    Ok(client)
}

fn divide(table: &Table, has_ranges: bool) -> impl Iterator<Item = Part<'_>> {
    let count =
        if has_ranges { table.bytes.div_ceil(PART_BYTES).min(table.pages).max(1) } else { 1 };
    (0..count).map(move |number| {
        let [start, end] = [number, number + 1].map(|bound| table.pages * bound / count);
        let condition = match number + 1 < count {
            true => format!("ctid >= '({start},0)' and ctid < '({end},0)'"),
            false => format!("ctid >= '({start},0)'"),
        };
        Part { table, condition, bytes: table.bytes / count }
    })
}

impl Part<'_> {
    async fn copy(
        &self,
        context: &Context,
        remote: &Client,
        local: &Client,
        report: impl Fn(u64),
    ) -> Result<()> {
        let Self { table: Table { name, columns, .. }, condition, .. } = self;
        let read = format!("copy (select {columns} from only {name} where {condition}) to stdout");
        let list = if columns.is_empty() { String::new() } else { format!("({columns})") };
        let (mut rows, mut buffer, mut has_more) =
            (pin!(remote.copy_out(&read).await?), BytesMut::new(), true);
        while has_more {
            let mut sink =
                pin!(local.copy_in::<_, Bytes>(&format!("copy {name} {list} from stdin")).await?);
            let mut bytes = 0;
            // The server sends one row in each message.
            while has_more && bytes < PART_BYTES {
                let row = rows.try_next().await?;
                has_more = row.is_some();
                buffer.extend_from_slice(&row.unwrap_or_default());
                if buffer.len() >= MESSAGE_BYTES || !has_more {
                    bytes += buffer.len() as u64;
                    sink.send(buffer.split().freeze()).await?;
                }
            }
            report(sink.finish().await?);
            if bytes > PART_BYTES / 32 {
                context.agent.await_nodes().await;
            }
        }
        Ok(())
    }
}
