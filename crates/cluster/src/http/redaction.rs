//! Removes row contents and statements from the reports of replication, unless the client is privileged.

use axum::body::to_bytes;
use axum::extract::Request;
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse as _, Response};
use axum::{Json, Router};
use serde_json::Value;

use super::access::Privileged;

/// The keys that become null, at any depth, by the prefix of the path. Error messages can quote values.
const SENSITIVE: [(&str, &[&str]); 6] = [
    ("/replication/conflicts", &["key", "local_row", "remote_row", "detail"]),
    ("/replication/quarantine", &["old_row", "new_row", "statement", "reason"]),
    ("/replication/orphans", &["reason"]),
    ("/replication/verify", &["key", "not_repaired"]),
    ("/replication/status", &["statement", "detail"]),
    ("/status", &["statement", "detail"]),
];

pub(super) fn around(router: Router) -> Router {
    router.layer(from_fn(redact))
}

async fn redact(Privileged(is_privileged): Privileged, request: Request, next: Next) -> Response {
    let rule = SENSITIVE
        .iter()
        .find(|(prefix, _)| !is_privileged && request.uri().path().starts_with(prefix));
    let response = next.run(request).await;
    let Some((_, keys)) = rule.filter(|_| response.status().is_success()) else { return response };
    let body = to_bytes(response.into_body(), usize::MAX).await.unwrap_or_default();
    let mut value = serde_json::from_slice(&body).unwrap_or_default();
    clear(&mut value, keys);
    Json(value).into_response()
}

fn clear(value: &mut Value, keys: &[&str]) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(|item| clear(item, keys)),
        Value::Object(members) => {
            members.iter_mut().for_each(|(key, member)| match keys.contains(&key.as_str()) {
                true => *member = Value::Null,
                false => clear(member, keys),
            })
        }
        _ => {}
    }
}
