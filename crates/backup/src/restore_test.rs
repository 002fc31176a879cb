//! The stored result of the last restore test (`synapsedb backup drill`).

use anyhow::Result;
use serde::{Deserialize, Serialize};
use time::OffsetDateTime;

use super::store::Store;
use super::table_checksums::ComparisonSummary;

const NAME: &str = "drill.json";

/// The result of a restore test.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreTest {
    /// The backup.
    pub id: String,
    /// The time of the test.
    #[serde(with = "time::serde::rfc3339")]
    pub at: OffsetDateTime,
    /// Why the restore or its verification failed; `None` on success.
    pub failure: Option<String>,
    /// The rows that matched; `None` if no comparison was made.
    #[serde(default)]
    pub compared: Option<ComparisonSummary>,
}

/// Stores the result of a restore test.
pub async fn write(store: &Store, drill: &RestoreTest) -> Result<()> {
    store.put(NAME, serde_json::to_vec(drill)?).await
}

/// The result of the last restore test.
pub async fn last(store: &Store) -> Result<Option<RestoreTest>> {
    Ok(match store.get(NAME).await? {
        Some(bytes) => serde_json::from_slice(&bytes).ok(),
        None => None,
    })
}
