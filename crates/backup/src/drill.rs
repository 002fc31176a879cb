//! What came of the last backup that was restored to try it.

use anyhow::Result;
use serde::{Deserialize, Serialize};
use time::OffsetDateTime;

use super::census::Compared;
use super::store::Store;

const NAME: &str = "drill.json";

/// A backup that was restored to try it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Drill {
    /// The backup.
    pub id: String,
    /// When.
    #[serde(with = "time::serde::rfc3339")]
    pub at: OffsetDateTime,
    /// Why it could not be restored, or what was wrong; nothing if all was well.
    pub failure: Option<String>,
    /// The rows that were found equal; nothing if they were not compared.
    #[serde(default)]
    pub compared: Option<Compared>,
}

/// Writes down what came of it.
pub async fn write(store: &Store, drill: &Drill) -> Result<()> {
    store.put(NAME, serde_json::to_vec(drill)?).await
}

/// What came of the last one.
pub(crate) async fn last(store: &Store) -> Result<Option<Drill>> {
    Ok(match store.get(NAME).await? {
        Some(bytes) => serde_json::from_slice(&bytes).ok(),
        None => None,
    })
}
