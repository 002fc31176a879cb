//! Compares the rows on both sides of a link, while both can be written.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result};
use futures_util::future::try_join_all;
use synapsedb_core::link::{Checksums, Comparison, Verdict};
use synapsedb_jobs::Assignment;
use synapsedb_pg::client::Client;
use synapsedb_pg::quote;

use super::node::{self, Action};
use super::pglogical;
use crate::agent::Context;
use crate::slots;
use crate::tables::{self, Table, enumerate};

/// Compares the tables. The inner error names those that were not found equal. Progress is reported to `step`.
pub(super) async fn run(
    context: &Context,
    step: Option<&Assignment>,
) -> Result<Result<String, String>> {
    let (remote, local) = (context.remote().await?, context.local().await?);
    let (there, mut tables) = (tables::list(&remote).await?, tables::list(&local).await?);
    let there: BTreeSet<_> = there.into_iter().map(|table| table.name).collect();
    tables.retain(|table| there.contains(&table.name));
    let (mut rows, mut different, mut undecided) = (0, Vec::new(), Vec::new());
    for (done, table) in (0..).zip(&tables) {
        if let Some(step) = step {
            step.report(done, tables.len() as u64, format!("comparing {}", table.name));
        }
        let compared = compare(context, table, &local, &remote).await;
        match compared.with_context(|| format!("could not compare table {}", table.name))? {
            (Verdict::Equal, count, _) => rows += count,
            (Verdict::Different, here, there) => {
                different.push(table.describe_difference(here, there))
            }
            (Verdict::Undecided, ..) => undecided.push(table.name.clone()),
        }
    }
    let problems: Vec<_> =
        [("differ", different), ("change too quickly to be compared", undecided)]
            .iter()
            .filter(|(_, names)| !names.is_empty())
            .map(|(problem, names)| format!("these tables {problem}: {}", enumerate(names)))
            .collect();
    Ok(match problems.is_empty() {
        true => Ok(format!("Both sides have the same {rows} rows in {} tables.", tables.len())),
        false => Err(problems.join("; ")),
    })
}

/// Compares one table. Returns the verdict, and the number of rows in the cluster and on the remote server.
async fn compare(
    context: &Context,
    table: &Table,
    local: &Client,
    remote: &Client,
) -> Result<(Verdict, i64, i64)> {
    let row_hash = tables::hash(&table.columns);
    let key_hash = table.key.as_deref().map_or("0".to_owned(), tables::hash);
    let sql = quote::fill(
        include_str!("checksums.sql"),
        &[("row_hash", &row_hash), ("key_hash", &key_hash), ("table", &table.name)],
    );
    let mut comparison = Comparison::default();
    loop {
        let (here, there) = tokio::try_join!(checksums(local, &sql), checksums(remote, &sql))?;
        if let Some(verdict) = comparison.round(&here.0, &there.0) {
            return Ok((verdict, here.1, there.1));
        }
        slots::drain(remote, &pglogical::slot(&context.name)).await?;
        let nodes = context.agent.running().into_iter();
        try_join_all(nodes.map(|id| node::call(context, id, &Action::Drain))).await?;
    }
}

async fn checksums(client: &Client, sql: &str) -> Result<(Checksums, i64)> {
    let buckets = client.query(sql, &[]).await?;
    let rows = buckets.iter().map(|bucket| bucket.get::<_, i64>(2)).sum();
    Ok((buckets.iter().map(|bucket| (bucket.get(0), bucket.get(1))).collect(), rows))
}
