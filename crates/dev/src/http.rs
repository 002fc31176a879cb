//! The HTTP client of the fixture and the tests.
//!
//! The client blocks, so asynchronous code must build it, send requests and read responses inside `spawn_blocking`. It
//! performs I/O on its own thread, so a request cannot time out merely because a test has blocked its runtime.

use std::sync::LazyLock;

use reqwest::blocking::{Client, ClientBuilder};

/// The shared client. It has no timeout, and does not treat any status code as an error.
///
/// # Panics
/// When the client's thread cannot be started.
pub fn client() -> &'static Client {
    static CLIENT: LazyLock<Client> = LazyLock::new(|| match builder().build() {
        Ok(client) => client,
        Err(error) => panic!("could not create the HTTP client: {error:?}"),
    });
    &CLIENT
}

/// Configures a client for plain HTTP that opens a new connection for each request, because agents restart.
pub(crate) fn builder() -> ClientBuilder {
    // reqwest requires a provider even without TLS. An error means that one is already installed.
    let _ = rustls::crypto::ring::default_provider().install_default();
    // The empty list avoids loading the system's root certificates.
    Client::builder().tls_certs_only([]).pool_max_idle_per_host(0).timeout(None)
}

/// The sum of the series of `name` that contain `labels`, in a response to `/metrics`.
pub(crate) fn metric(text: &str, name: &str, labels: &str) -> f64 {
    let values = text.lines().filter_map(|line| {
        let (series, value) = line.rsplit_once(' ')?;
        let series = series.strip_prefix(name)?;
        let whole = series.is_empty() || series.starts_with('{');
        (whole && series.contains(labels)).then(|| value.parse::<f64>().ok()).flatten()
    });
    values.sum()
}
