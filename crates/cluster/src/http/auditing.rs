//! Middleware that writes every modifying request and every failed authentication to the audit log.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::extract::{Query, Request, State};
use axum::http::{StatusCode, Uri, header};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::Response;
use futures_util::TryStreamExt as _;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use synapsedb_core::configuration::key;
use synapsedb_core::ids::NodeId;

use super::access::{self, AccessPolicy};
use crate::audit::{Entry, Limiter};

/// The parameters of queries and bodies that identify what a request acts on. Any other one might be a secret.
const LOGGED_PARAMETERS: &str = "action backup candidate database force from gid id leader level maintenance name \
                                 node paused repair role shards signal source step table tables target to";
/// The changes of `/raft/members`, whose parameters are nested.
const MEMBER_CHANGES: &[&str] = &["admit", "dismiss", "remove", "require", "reserve"];
/// The routes that operations call in a loop.
const REPEATED_PATHS: [&str; 5] = [
    "/backup/archive",
    "/databases/catch-up",
    "/large-objects/step",
    "/replication/conflicts/export",
    "/replication/orphans/export",
];
/// The parameters of a larger body are not logged.
const BODY_BYTES_MAX: usize = 1024 * 1024;
/// The number of configuration keys in one entry.
const KEYS_MAX: usize = 100;

/// The client of an authorized request, as an extension of that request.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Requester {
    address: Option<String>,
    authentication: Option<String>,
    via_node: Option<NodeId>,
}

/// The rate limits, which all ports share.
#[derive(Clone, Default)]
pub(super) struct Limiters {
    failures: Limiter,
    repeated: Limiter,
}

/// Logs a request when it is dropped, and therefore also if the client disconnects before the response.
struct PendingAction {
    entry: Entry,
    uri: Uri,
    body: Arc<Mutex<Vec<u8>>>,
    status: Option<StatusCode>,
    limiter: Option<Limiter>,
}

impl Requester {
    /// The same client, whose request `node` has forwarded.
    pub fn via(self, node: NodeId) -> Self {
        Self { via_node: Some(node), ..self }
    }
}

/// Audits the requests of a port.
pub(super) fn around(router: Router, access: AccessPolicy, limiters: &Limiters) -> Router {
    actions(router, limiters)
        .layer(from_fn_with_state((Arc::new(access), limiters.failures.clone()), identify))
}

/// Audits the modifying requests that have a [`Requester`].
pub(super) fn actions(router: Router, limiters: &Limiters) -> Router {
    router.layer(from_fn_with_state(limiters.repeated.clone(), record))
}

async fn identify(
    State((access, failures)): State<(Arc<AccessPolicy>, Limiter)>,
    mut request: Request,
    next: Next,
) -> Response {
    let (method, uri) = (request.method().clone(), request.uri().clone());
    let address = access::client_address(&request);
    let authentication = access.authorize(address.map(|address| address.ip()), request.headers());
    // An open route also reveals whether a token is valid.
    let has_token = request.headers().contains_key(header::AUTHORIZATION);
    let reason = match authentication {
        Ok(authentication) => {
            request.extensions_mut().insert(Requester {
                address: address.map(|address| address.to_string()),
                authentication: Some(authentication.to_owned()),
                via_node: None,
            });
            return next.run(request).await;
        }
        Err(reason) => reason,
    };
    let response = next.run(request).await;
    if has_token || access::is_modifying(&method) || response.status() == StatusCode::UNAUTHORIZED {
        let entry = Entry::new("http authentication failed").optional("address", address);
        failures
            .log(entry.field("method", method).field("path", uri.path()).field("reason", reason));
    }
    response
}

async fn record(State(repeated): State<Limiter>, request: Request, next: Next) -> Response {
    let is_modifying = access::is_modifying(request.method());
    let requester = request.extensions().get::<Requester>().filter(|_| is_modifying).cloned();
    let Some(requester) = requester else { return next.run(request).await };
    let uri = request.uri().clone();
    let entry = Entry::new("http request")
        .optional("address", requester.address)
        .optional("authentication", requester.authentication)
        .optional("via_node", requester.via_node)
        .field("method", request.method())
        .field("path", uri.path());
    let limiter = REPEATED_PATHS.contains(&uri.path()).then_some(repeated);
    let action = PendingAction { entry, uri, body: Arc::default(), status: None, limiter };
    // The body is copied while the route reads it, so the route's limits of time and size apply.
    let copy = Arc::clone(&action.body);
    let request = request.map(|body| {
        Body::from_stream(body.into_data_stream().inspect_ok(move |chunk| {
            let mut copy = copy.lock();
            let length = chunk.len().min(BODY_BYTES_MAX - copy.len());
            copy.extend_from_slice(&chunk[..length]);
        }))
    });
    let response = next.run(request).await;
    action.finish(response.status());
    response
}

impl PendingAction {
    fn finish(mut self, status: StatusCode) {
        self.status = Some(status);
    }
}

impl Drop for PendingAction {
    fn drop(&mut self) {
        let body: Value = serde_json::from_slice(&self.body.lock()).unwrap_or_default();
        let outcome = match self.status {
            Some(StatusCode::ACCEPTED) => "started",
            Some(status) if status.is_success() => "succeeded",
            Some(_) => "failed",
            None => "interrupted",
        };
        let entry = with_parameters(self.entry.clone(), &self.uri, &body);
        let entry = configuration_keys(&body)
            .fold(entry, |entry, key| entry.field("key", key))
            .field("outcome", outcome)
            .optional("status", self.status.map(|status| status.as_u16()));
        match &self.limiter {
            Some(limiter) => limiter.log(entry),
            None => entry.log(),
        }
    }
}

fn with_parameters(entry: Entry, uri: &Uri, body: &Value) -> Entry {
    let query: BTreeMap<String, String> =
        Query::try_from_uri(uri).map(|Query(query)| query).unwrap_or_default();
    let change = MEMBER_CHANGES.iter().copied().find(|change| body[*change].is_object());
    let mut entry = entry.optional("change", change);
    for name in LOGGED_PARAMETERS.split(' ') {
        let nested = change.and_then(|change| text(&body[change][name]));
        for value in [query.get(name).cloned(), text(&body[name]), nested].into_iter().flatten() {
            // A connection string can be given in place of a name by mistake.
            let is_suspect = value.contains("://") || value.contains('=');
            entry = entry.field(name, if is_suspect { "(hidden)" } else { &value });
        }
    }
    entry
}

fn text(value: &Value) -> Option<String> {
    match value {
        Value::Null | Value::Object(_) => None,
        Value::String(text) => Some(text.clone()),
        Value::Array(items) => Some(items.iter().filter_map(text).collect::<Vec<_>>().join(",")),
        Value::Bool(_) | Value::Number(_) => Some(value.to_string()),
    }
}

/// The keys of a configuration change. The values are omitted, because an extension's parameter can be a secret.
fn configuration_keys(body: &Value) -> impl Iterator<Item = String> {
    let overrides = body["overrides"].as_object().into_iter().flat_map(|nodes| nodes.values());
    let scopes = overrides.chain([&body["settings"]]).filter_map(Value::as_object);
    let keys = scopes.flat_map(|scope| scope.keys()).map(|key| key.trim().to_ascii_lowercase());
    keys.filter(|key| key::is_well_formed(key)).take(KEYS_MAX)
}
