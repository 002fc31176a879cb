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
    /// When.
    #[serde(with = "time::serde::rfc3339")]
    pub at: OffsetDateTime,
    /// Why it could not be restored, or what was wrong; nothing if all was well.
    pub failure: Option<String>,
    /// The rows that were found equal; nothing if they were not compared.
    #[serde(default)]
    pub compared: Option<ComparisonSummary>,
}

/// Writes down what came of it.
pub async fn write(store: &Store, drill: &RestoreTest) -> Result<()> {
    store.put(NAME, serde_json::to_vec(drill)?).await
}

/// What came of the last one.
pub async fn last(store: &Store) -> Result<Option<RestoreTest>> {
    Ok(match store.get(NAME).await? {
        Some(bytes) => serde_json::from_slice(&bytes).ok(),
        None => None,
    })
}
