//! Changes that wait in quarantine only since another node did not answer: they are tried again until it does. So
//! are those that an updated node has sent before this one was updated.

use std::time::Duration;

use anyhow::Result;

use super::{Retried, retry};
use crate::recent::Recent;
use crate::recent::retries::UNANSWERED;

/// How often is looked for them.
const EVERY: Duration = Duration::from_secs(2);
/// How long a node is left alone that still does not answer: the lane that asks it does nothing else meanwhile.
const PATIENCE: Duration = Duration::from_secs(10);

/// Tries them, the oldest first, until the session breaks.
///
/// # Errors
/// The server cannot be reached.
pub(crate) async fn run(recent: &Recent) -> Result<()> {
    let client = recent.node.shared_sql().await?;
    loop {
        let rows = client.query_again(include_str!("sql/unanswered.sql"), &[&UNANSWERED]).await?;
        let mut pause = EVERY;
        for id in rows.iter().map(|row| row.get::<_, i64>(0)) {
            match retry(recent, id).await {
                Ok(Retried::Applied) => {
                    tracing::info!(id, "a change that waited for another node is applied now");
                }
                Ok(Retried::Unknown) => {}
                Ok(Retried::Refused(_)) | Err(_) => {
                    pause = PATIENCE;
                    break;
                }
            }
        }
        tokio::time::sleep(pause).await;
    }
}
