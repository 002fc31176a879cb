//! Fetches from the origin the unchanged TOASTed values that an update omitted and that the local row does not have.

use bytes::Bytes;
use synapsedb_core::change::{Tuple, Value};
use synapsedb_replica::recent::retries::UNANSWERED;

use super::{ChangeError, ChangeResult};
use crate::row_transfer;
use crate::worker::ApplyWorker;

impl ApplyWorker<'_> {
    /// What the update left out, since it did not change it, and what the row here does not have: asked of the origin.
    pub(super) async fn fetch_toasted(
        &mut self,
        plan: usize,
        new: &[Value<'_>],
    ) -> ChangeResult<Vec<Option<Bytes>>> {
        let described = &self.plans[plan];
        let keys = described.columns.iter().zip(new).filter(|(column, _)| column.key);
        let key = keys.filter_map(|(column, value)| match value {
            Value::Text(text) => {
                Some((column.local.name.clone(), String::from_utf8_lossy(text).into_owned()))
            }
            Value::Null | Value::Unchanged | Value::Binary(_) => None,
        });
        let asked = row_transfer::RowKey {
            schema: described.schema.clone(),
            table: described.name.clone(),
            key: key.collect(),
            can_stream: true,
        };
        let answered = row_transfer::fetch(&self.recent.node, self.source.origin, &asked).await;
        let mut answered = answered.map_err(|error| ChangeError::Row {
            reason: format!(
                "could not fetch the unchanged TOAST values of a concurrent update from node {}: \
                 {error:#}. The change will be retried automatically",
                self.source.origin
            ),
            sqlstate: Some(UNANSWERED.to_owned()),
        })?;
        answered.values().flatten().for_each(|value| self.session.share(value));
        let columns = self.plans[plan].columns.iter();
        Ok(columns.map(|column| answered.remove(&column.local.name).flatten()).collect())
    }
}

/// The values as the stream would have them.
pub(super) fn texts(values: &[Option<Bytes>]) -> Tuple<'_> {
    values.iter().map(|value| value.as_deref().map_or(Value::Null, Value::Text)).collect()
}
