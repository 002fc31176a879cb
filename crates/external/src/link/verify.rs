//! Compares the rows on both sides of a link. Both can be written, so there is no common snapshot.

use std::time::Duration;

use anyhow::{Result, ensure};
use synapsedb_jobs::Assignment;

use crate::agent::Context;
use crate::tables::{self, enumerate};

/// A table that differs is compared again, because its changes may be in transit.
const ATTEMPTS: u32 = 4;

pub(super) async fn run(context: &Context, step: &Assignment) -> Result<String> {
    let (remote, local) = (context.remote().await?, context.local().await?);
    let (there, mut tables) = (tables::list(&remote).await?, tables::list(&local).await?);
    let there: std::collections::BTreeSet<_> = there.into_iter().map(|table| table.name).collect();
    tables.retain(|table| there.contains(&table.name));
    let (mut rows, mut different) = (0, Vec::new());
    for (done, table) in (0..).zip(&tables) {
        step.report(done, tables.len() as u64, format!("comparing {}", table.name));
        for attempt in 1..=ATTEMPTS {
            match table.compare(&remote, &local).await? {
                Ok(count) => {
                    rows += count;
                    break;
                }
                Err(description) if attempt == ATTEMPTS => different.push(description),
                Err(_) => tokio::time::sleep(Duration::from_millis(500)).await,
            }
        }
    }
    ensure!(
        different.is_empty(),
        "these tables differ, or are being written: {}.",
        enumerate(&different)
    );
    Ok(format!("Both sides have the same {rows} rows in {} tables.", tables.len()))
}
