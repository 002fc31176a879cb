//! Verifies the tables that have received rows written for an earlier definition. Their writer ran the DDL on those
//! rows and this node did not, so they may differ.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use parking_lot::Mutex;
use synapsedb_cluster::runtime::tasks::Shutdown;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::api::{JobBody, Verdict};
use super::{Comparisons, Job, job};

/// The shortest pause before a round. Further DDL and rows usually follow within it.
const PAUSE_MIN: Duration = Duration::from_secs(3);
/// How many times as long as a round the next pause is.
const PAUSE_FACTOR: u32 = 10;

/// Verifies each such table until it is equal on all nodes, or gone.
pub(crate) async fn run(comparisons: Arc<Comparisons>, stop: Shutdown) -> Result<()> {
    let node = &comparisons.node;
    let rounds = async {
        let (mut pending, mut pause) = (node.late_rows.subscribe(), PAUSE_MIN);
        while pending.wait_for(|tables| !tables.is_empty()).await.is_ok() {
            // Several nodes receive the same rows, and only one of them can verify at a time.
            sleep(pause.mul_f64(1.0 + rand::random::<f64>())).await;
            if !node.other_members().into_keys().all(|member| node.is_up(member)) {
                continue;
            }
            let started = Instant::now();
            for table in node.late_rows.send_replace(Default::default()) {
                if is_resolved(&comparisons, &table).await.unwrap_or(false) {
                    comparisons.different_after_ddl.lock().remove(&table);
                } else {
                    node.late_rows.send_if_modified(|tables| tables.insert(table));
                }
            }
            pause = PAUSE_MIN.max(PAUSE_FACTOR * started.elapsed());
        }
    };
    stop.run_until_cancelled(rounds).await;
    Ok(())
}

async fn is_resolved(comparisons: &Comparisons, table: &str) -> Result<bool> {
    let (node, id) = (&comparisons.node, Uuid::new_v4());
    let client = node.shared_sql().await?;
    if client.query(include_str!("sql/is_logged_table.sql"), &[&table]).await?.is_empty() {
        return Ok(true);
    }
    let body =
        Mutex::new(JobBody::waiting(id, node.identity.node.get(), Some(table.to_owned()), None));
    let (cancelled, findings) = (CancellationToken::new(), Mutex::default());
    let job = Job { id, is_automatic: true, body, cancelled, findings };
    job::run(comparisons, &job).await;
    let body = job.body();
    if body.tables.iter().any(|table| table.left > 0)
        && comparisons.different_after_ddl.lock().insert(table.to_owned())
    {
        tracing::error!(
            table,
            "rows that were written concurrently with DDL differ between the nodes"
        );
    }
    Ok(body.verdict == Some(Verdict::Equal))
}
