//! Sends a part of an exported orphan as JSON in chunks, so that the agent holds only one copy of a large row.

use std::convert::Infallible;

use axum::body::Body;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse as _, Response};
use synapsedb_pg::client::RawText;
use synapsedb_transactions::replay::staging::CHUNK_BYTES;
use tokio_postgres::Row;

/// The JSON object `{"statements": …}` for a row whose only column is text, or NULL.
pub(super) fn response(row: Row) -> Response {
    let is_null = row.get::<_, Option<RawText<'_>>>(0).is_none();
    let (start, end) = if is_null { ("null", "}") } else { ("\"", "\"}") };
    let mut offset = 0;
    let chunks = std::iter::from_fn(move || {
        let (length, escaped) = next_chunk(&row.get::<_, Option<RawText<'_>>>(0)?.0[offset..])?;
        offset += length;
        Some(escaped)
    });
    let parts =
        [format!("{{\"statements\":{start}")].into_iter().chain(chunks).chain([end.to_owned()]);
    let body = Body::from_stream(futures_util::stream::iter(parts.map(Ok::<_, Infallible>)));
    ([(CONTENT_TYPE, "application/json")], body).into_response()
}

/// The length of the first chunk of a text, and that chunk escaped for a JSON string.
fn next_chunk(text: &[u8]) -> Option<(usize, String)> {
    // A character that the limit cuts in two is left for the next chunk.
    let chunk = text[..text.len().min(CHUNK_BYTES)].utf8_chunks().next()?.valid();
    let quoted = serde_json::Value::from(chunk).to_string();
    (!chunk.is_empty()).then(|| (chunk.len(), quoted[1..quoted.len() - 1].to_owned()))
}
