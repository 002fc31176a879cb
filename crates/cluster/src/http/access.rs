//! Access control. Reads are open to everyone unless they are restricted. A modifying request must come from this host
//! or present the cluster's API token.

use std::convert::Infallible;
use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use axum::extract::connect_info::Connected;
use axum::extract::{ConnectInfo, FromRequestParts, Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, Uri, header};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::Response;
use axum::serve::IncomingStream;
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};

use super::api::ErrorBody;
use super::listen::LimitedListener;

/// Which clients may send read-only requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ReadAccess {
    /// Any client that can connect to the port.
    #[default]
    Open,
    /// Only clients that may also make changes.
    Token,
}

/// Extracts whether the client may make changes. A read-only route shows sensitive fields only to such a client.
/// A request that another agent has authorized carries the result as an extension.
#[derive(Clone, Copy, Debug)]
pub struct Privileged(pub bool);

impl<S: Sync> FromRequestParts<S> for Privileged {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Infallible> {
        if let Some(known) = parts.extensions.get::<Self>() {
            return Ok(*known);
        }
        let caller = parts.extensions.get::<ConnectInfo<Caller>>().map(|info| info.0.address.ip());
        let access = parts.extensions.get::<Arc<AccessPolicy>>();
        Ok(Self(access.is_some_and(|access| access.authorize(caller, &parts.headers).is_ok())))
    }
}

/// The health checks, which need neither a token nor TLS: load balancers have neither, and the responses contain no
/// user data.
const ALWAYS_OPEN: [&str; 8] = [
    "/health",
    "/ready",
    "/primary",
    "/master",
    "/leader",
    "/read-write",
    "/replica",
    "/read-only",
];

/// Top-level domains in which no site can register a name.
const PRIVATE_DOMAINS: [&str; 3] = ["internal", "local", "localhost"];

/// The access rules of one agent.
#[derive(Clone, Debug)]
pub(super) struct AccessPolicy {
    /// Contains the valid tokens, one per line. It is read each time, so a new token takes effect immediately.
    pub(super) token_file: PathBuf,
    pub(super) reads: ReadAccess,
    /// Any client that can connect has full access.
    pub(super) development: bool,
    /// Whether plain HTTP is limited to the health checks.
    pub(super) tls_required: bool,
    /// Whether `/` is the web console on this port.
    pub(super) has_console: bool,
}

/// Why the token of a request is not accepted.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum TokenError {
    #[error("the request has no token")]
    Missing,
    #[error("this agent has no token: could not read http.token_file ({})", .0.display())]
    UnreadableFile(PathBuf),
    #[error("the token is not valid for this cluster")]
    Invalid,
}

/// The source of a connection.
#[derive(Clone, Debug)]
pub(super) struct Caller {
    address: SocketAddr,
    encrypted: Arc<AtomicBool>,
}

impl Connected<IncomingStream<'_, LimitedListener>> for Caller {
    fn connect_info(stream: IncomingStream<'_, LimitedListener>) -> Self {
        Self { address: *stream.remote_addr(), encrypted: Arc::clone(&stream.io().encrypted) }
    }
}

/// Wraps the router in these access rules.
pub(super) fn around(router: axum::Router, access: AccessPolicy) -> axum::Router {
    router.layer(from_fn_with_state(Arc::new(access), check))
}

/// Whether a request with this method can change something.
pub(super) fn is_modifying(method: &Method) -> bool {
    !matches!(*method, Method::GET | Method::HEAD | Method::OPTIONS)
}

pub(super) fn client_address(request: &Request) -> Option<SocketAddr> {
    request.extensions().get::<ConnectInfo<Caller>>().map(|info| info.0.address)
}

async fn check(
    State(access): State<Arc<AccessPolicy>>,
    mut request: Request,
    next: Next,
) -> Response {
    request.extensions_mut().insert(access.clone());
    let caller = client_address(&request).map(|address| address.ip());
    let changes = is_modifying(request.method());
    let is_health_check = !changes && ALWAYS_OPEN.contains(&request.uri().path());
    let connection = request.extensions().get::<ConnectInfo<Caller>>();
    let is_encrypted = connection.is_some_and(|info| info.0.encrypted.load(Ordering::Acquire));
    if access.tls_required && !is_encrypted && !is_health_check {
        let message = "this agent requires TLS (tls.required). Nothing was changed. Use https:// with the same port, \
                       and trust the cluster CA (tls/ca.crt in the node directory)";
        return ErrorBody::new("tls_required", message.to_owned()).with(StatusCode::FORBIDDEN);
    }
    let is_console_file = access.has_console
        && (request.uri().path() == "/" || request.uri().path().starts_with("/console/"));
    let open = match (changes, access.reads) {
        (false, ReadAccess::Open) => true,
        // The console's files contain no data, and the console must load before it can prompt for the token.
        (false, ReadAccess::Token) => is_health_check || is_console_file,
        (true, _) => false,
    };
    if open {
        return next.run(request).await;
    }
    match access.authorize(caller, request.headers()) {
        Ok(_) => next.run(request).await,
        Err(why) => refuse(if changes { "make changes" } else { "read" }, &why),
    }
}

/// Whether a program or a page of this host sent the request.
fn is_from_here(caller: Option<IpAddr>, headers: &HeaderMap) -> bool {
    // After DNS rebinding, only the host name reveals the other site. Browsers always name a language.
    let host = text(headers, "host").filter(|_| headers.contains_key(header::ACCEPT_LANGUAGE));
    host.into_iter().chain(text(headers, "origin")).all(is_loopback)
        && caller.is_some_and(|caller| caller.to_canonical().is_loopback())
}

/// Whether the request names a host that another site could resolve to this agent (DNS rebinding). Programs may also
/// use the names of containers and of private networks.
fn names_another_site(headers: &HeaderMap) -> bool {
    let Some(name) = text(headers, "host").map(host_name) else { return false };
    let is_browser =
        headers.contains_key(header::ACCEPT_LANGUAGE) || headers.contains_key(header::ORIGIN);
    let is_private =
        name.rsplit_once('.').is_none_or(|(_, domain)| PRIVATE_DOMAINS.contains(&domain));
    name != "localhost" && name.parse::<IpAddr>().is_err() && (is_browser || !is_private)
}

/// Whether a browser sent the request on behalf of a page that this port has not served.
fn is_cross_site(headers: &HeaderMap) -> bool {
    let is_foreign =
        |origin: &str| !is_loopback(origin) && origin.split("://").nth(1) != text(headers, "host");
    matches!(text(headers, "sec-fetch-site"), Some("cross-site" | "same-site"))
        || text(headers, "origin").is_some_and(is_foreign)
}

fn host_name(address: &str) -> String {
    let address = address.parse::<Uri>().unwrap_or_default();
    address.host().unwrap_or_default().trim_matches(['[', ']']).to_ascii_lowercase()
}

fn is_loopback(address: &str) -> bool {
    let name = host_name(address);
    name == "localhost" || name.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
}

fn text<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name).map(|value| value.to_str().unwrap_or_default())
}

fn refuse(what: &str, why: &TokenError) -> Response {
    let message = format!(
        "{why}: to {what} from another host, send the header \"Authorization: Bearer TOKEN\". Nothing was changed"
    );
    let mut response = ErrorBody::new("unauthorized", message).with(StatusCode::UNAUTHORIZED);
    response.headers_mut().insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
    response
}

impl AccessPolicy {
    /// Checks that the client may do everything, and returns how it was authenticated.
    pub(super) fn authorize(
        &self,
        caller: Option<IpAddr>,
        headers: &HeaderMap,
    ) -> Result<&'static str, TokenError> {
        let is_open = self.development && !names_another_site(headers);
        match is_cross_site(headers) {
            false if is_from_here(caller, headers) => Ok("local"),
            false if is_open => Ok("development"),
            _ => self.admits(headers).map(|()| "token"),
        }
    }

    /// Checks that a request presents a valid token.
    fn admits(&self, headers: &HeaderMap) -> Result<(), TokenError> {
        let shown = headers.get(header::AUTHORIZATION).and_then(|value| value.to_str().ok());
        let shown = shown.and_then(|value| value.split_once(' '));
        let Some((_, shown)) = shown.filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer"))
        else {
            return Err(TokenError::Missing);
        };
        let file = self.token_file.display();
        let text = fs::read_to_string(&self.token_file).map_err(|error| {
            // The audit log reports this at a limited rate.
            tracing::debug!("http: could not read token file {file}: {error}");
            TokenError::UnreadableFile(self.token_file.clone())
        })?;
        // Hashes are unpredictable and of equal length, so the timing of the comparison reveals nothing.
        let hash = |token: &str| digest(&SHA256, token.trim().as_bytes());
        let shown = hash(shown);
        let known = text.trim_start_matches('\u{feff}').lines().map(str::trim);
        let mut known = known.filter(|token| !token.is_empty());
        if known.any(|token| hash(token).as_ref() == shown.as_ref()) {
            return Ok(());
        }
        Err(TokenError::Invalid)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn headers(pairs: &[(header::HeaderName, &str)]) -> HeaderMap {
        pairs.iter().map(|(name, value)| (name.clone(), value.parse().unwrap())).collect()
    }

    #[test]
    fn only_loopback_requests_without_a_foreign_origin_are_exempt_from_the_token() {
        let here: IpAddr = "127.0.0.1".parse().unwrap();
        let mapped: IpAddr = "::ffff:127.0.0.1".parse().unwrap();
        let there: IpAddr = "192.0.2.1".parse().unwrap();
        let site = |name: &str| headers(&[(header::ORIGIN, name)]);
        for own in ["http://127.0.0.1:8080", "http://localhost:3000", "https://[::1]:8080"] {
            assert!(is_from_here(Some(here), &site(own)), "{own}");
            assert!(is_from_here(Some(mapped), &site(own)), "{own}");
            assert!(!is_from_here(Some(there), &site(own)), "{own}");
        }
        for other in ["http://rebound.example:8080", "https://192.0.2.1", "null", ""] {
            assert!(!is_from_here(Some(here), &site(other)), "{other}");
        }
        assert!(is_from_here(Some(here), &HeaderMap::new()));
        assert!(!is_from_here(None, &HeaderMap::new()));
    }

    #[test]
    fn development_mode_refuses_the_host_names_of_other_sites() {
        let access = AccessPolicy {
            token_file: PathBuf::new(),
            reads: ReadAccess::Open,
            development: true,
            tls_required: false,
            has_console: false,
        };
        let gateway = "192.0.2.1".parse().ok();
        for (host, expected) in [
            ("localhost:8083", [true, true]),
            ("192.0.2.7:8083", [true, true]),
            ("[::1]:8083", [true, true]),
            ("cluster-manager1:8083", [true, false]),
            ("host.docker.internal:8083", [true, false]),
            ("rebound.example:8083", [false, false]),
            ("localhost.rebound.example.", [false, false]),
        ] {
            let origin = format!("http://{host}");
            let sent = [(header::HOST, host), (header::ORIGIN, origin.as_str())];
            let program_and_browser = [headers(&sent[..1]), headers(&sent)];
            assert_eq!(
                program_and_browser.map(|it| access.authorize(gateway, &it).is_ok()),
                expected,
                "{host}"
            );
        }
    }

    #[test]
    fn the_token_file_can_contain_a_bom_whitespace_and_several_tokens() {
        let directory = tempfile::tempdir().unwrap();
        let token_file = directory.path().join("http.token");
        let access = AccessPolicy {
            token_file: token_file.clone(),
            reads: ReadAccess::Open,
            development: false,
            tls_required: false,
            has_console: false,
        };
        let shows = |value: &str| headers(&[(header::AUTHORIZATION, value)]);
        let unreadable = TokenError::UnreadableFile(token_file.clone());
        assert_eq!(access.admits(&shows("Bearer abc")), Err(unreadable));
        for text in ["abc", "abc\n", "\u{feff}abc\r\n", "old\r\n\r\n  abc  \r\n"] {
            std::fs::write(&token_file, text).unwrap();
            for good in ["Bearer abc", "bearer abc", "BEARER  abc "] {
                assert_eq!(access.admits(&shows(good)), Ok(()), "{text:?} {good:?}");
            }
            for bad in ["Bearer", "Bearer ", "Basic abc", "Bearer ab", "Bearer abcd", "Bearer ABC"]
            {
                assert!(access.admits(&shows(bad)).is_err(), "{text:?} {bad:?}");
            }
        }
        std::fs::write(&token_file, "\n").unwrap();
        assert!(access.admits(&shows("Bearer ")).is_err(), "no token is no token");
        assert!(access.admits(&HeaderMap::new()).is_err());
    }
}
