//! Fetches from the origin the unchanged TOASTed values that an update omitted and that the local row does not have.

use bytes::Bytes;
use synapsedb_core::change::{OldTuple, Tuple, Value};
use synapsedb_replica::recent::retries::UNANSWERED;

use super::target::Target;
use crate::failure::{ChangeError, ChangeResult};
use crate::row_transfer;

/// Fetches the origin's current row, in the plan's column order.
pub(super) async fn fetch_toasted(
    target: &mut Target<'_>,
    new: &[Value<'_>],
) -> ChangeResult<Vec<Option<Bytes>>> {
    let plan = target.plan;
    let keys = plan.columns.iter().zip(new).filter(|(column, _)| column.key);
    let key = keys.filter_map(|(column, value)| match value {
        Value::Text(text) => {
            Some((column.local.name.clone(), String::from_utf8_lossy(text).into_owned()))
        }
        Value::Null | Value::Unchanged | Value::Binary(_) => None,
    });
    let request = row_transfer::RowKey {
        schema: plan.schema.clone(),
        table: plan.name.clone(),
        key: key.collect(),
        can_stream: true,
    };
    let values = row_transfer::fetch(&target.recent.node, target.source.origin, &request).await;
    let mut values = values.map_err(|error| ChangeError::Row {
        reason: format!(
            "could not fetch the unchanged TOAST values of a concurrent update from node {}: \
             {error:#}. The change will be retried automatically",
            target.source.origin
        ),
        sqlstate: Some(UNANSWERED.to_owned()),
    })?;
    values.values().flatten().for_each(|value| target.session.share(value));
    let columns = target.plan.columns.iter();
    Ok(columns.map(|column| values.remove(&column.local.name).flatten()).collect())
}

/// The values as the stream would have them.
pub(super) fn texts(values: &[Option<Bytes>]) -> Tuple<'_> {
    values.iter().map(|value| value.as_deref().map_or(Value::Null, Value::Text)).collect()
}

/// Fills the columns that an update has omitted from its old row.
pub(super) fn completed<'a>(old: Option<&OldTuple<'a>>, new: &Tuple<'a>) -> Tuple<'a> {
    match old {
        Some(OldTuple::Full(old)) => filled(new, old),
        // A key that is stored out of line is sent only as the old key, whose other columns are null.
        Some(OldTuple::Key(key)) => {
            let sent = key
                .iter()
                .map(|value| if *value == Value::Null { Value::Unchanged } else { *value });
            filled(new, &sent.collect::<Vec<_>>())
        }
        None => new.clone(),
    }
}

/// Fills the omitted columns of `new` from another row.
pub(super) fn filled<'a>(new: &[Value<'a>], from: &[Value<'a>]) -> Tuple<'a> {
    let value = |(at, value): (usize, &Value<'a>)| match value {
        Value::Unchanged => from.get(at).copied().unwrap_or(Value::Unchanged),
        Value::Null | Value::Text(_) | Value::Binary(_) => *value,
    };
    new.iter().enumerate().map(value).collect()
}
