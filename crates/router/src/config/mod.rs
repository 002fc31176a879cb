//! The `[router]` section of the agent's configuration file: limits, addresses and client handling.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::anyhow;
use ipnet::IpNet;
use serde::{Deserialize, Deserializer, Serialize};
use synapsedb_core::hba::Rules;
use synapsedb_pg::tls::SslMode;

pub(crate) mod pools;
pub(crate) mod reload;

use pools::PoolRule;

/// The database name through which a client connects to the admin console.
pub(crate) const CONSOLE_DATABASE: &str = "synapsedb_admin";

/// The limits and addresses of the router.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// The address of the read endpoint, which spreads reads over the healthy nodes.
    pub read_listen: SocketAddr,
    /// The address of the write endpoint, which routes to the primary.
    pub write_listen: SocketAddr,
    /// The address of the split endpoint, which routes reads to any healthy node and writes to the primary. The
    /// endpoint is disabled if this is not set.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub split_listen: Option<SocketAddr>,
    /// The interval at which a database's catalog of effects is validated if no DDL is announced.
    pub split_names_max_age_ms: u64,
    /// The number of query classifications that the split endpoint caches per database and worker.
    pub split_texts_max: usize,
    /// How many rows of partially stored tables a statement can fetch from other nodes; 0 for any number.
    pub fetch_rows_max: u32,
    /// Whether a statement that fetches more rows fails, instead of receiving a warning.
    pub enforce_fetch_rows_max: bool,
    /// The addresses or networks of the load balancers whose PROXY protocol headers are trusted.
    #[serde(deserialize_with = "networks")]
    pub proxy_protocol_from: Vec<IpNet>,
    /// Host-based authentication rules of the endpoints, as lines of `pg_hba.conf`. An empty list admits every client.
    pub hba: Vec<String>,
    /// The maximum number of concurrent sessions on all endpoints of this agent; more are refused with 53300.
    pub clients_max: usize,
    /// The maximum number of concurrent clients per role on this agent; more are refused with 53300. 0 for no limit.
    pub user_clients_max: usize,
    /// Connections that may take `startup_timeout_ms` for their startup packet. Further ones must send it promptly.
    pub startups_max: usize,
    /// From accept to a complete startup packet, TLS included.
    pub startup_timeout_ms: u64,
    /// The largest startup packet; PostgreSQL accepts 10,000 bytes.
    pub startup_bytes_max: usize,
    /// The timeout from connecting to a node's PostgreSQL server until its first response.
    pub connect_timeout_ms: u64,
    /// How long a client of the read endpoint waits for a node to become ready.
    pub read_wait_ms: u64,
    /// How long a client of the write endpoint waits for a responsive primary.
    pub write_wait_ms: u64,
    /// The delay between attempts while waiting.
    pub retry_ms: u64,
    /// The read endpoint avoids a node whose replication lag exceeds this, unless all nodes do; 0 for no limit. The lag
    /// is only accurate to `replication.probe_interval_ms`.
    pub read_lag_max_ms: u64,
    /// The timeout for a member to report its positions, when a session changes its node or needs a global read.
    pub position_timeout_ms: u64,
    /// How long sessions on a former primary may take to finish their transactions; idle sessions end immediately.
    pub primary_change_grace_ms: u64,
    /// The behavior of the write endpoint while this agent cannot reach a majority of the nodes.
    pub without_majority: WithoutMajority,
    /// How long sessions may take to finish their transactions when the agent stops; idle sessions end immediately.
    pub drain_ms: u64,
    /// After the grace period, how long to wait for a partly sent message to complete, and then for the client to
    /// receive the final error.
    pub farewell_ms: u64,
    /// When a client gets a server connection, and for how long.
    pub pool_mode: PoolMode,
    /// Where the read endpoint runs writes, unless a session has chosen a `synapsedb.route`.
    pub read_route: ReadRoute,
    /// The default read consistency of a session (`synapsedb.consistency`).
    pub consistency: Consistency,
    /// Threads that serve clients, at most 8; 0 for one for every two cores.
    pub workers: usize,
    /// Server connections of one role in one database on one node.
    pub pool_size: usize,
    /// The minimum number of connections in each pool, from the first login on; 0 for none.
    pub pool_size_min: usize,
    /// Overrides for specific roles and databases: `[[router.pools]]`.
    pub pools: Vec<PoolRule>,
    /// How long a client waits for a server connection when all are in use.
    pub query_wait_timeout_ms: u64,
    /// A server connection that is idle for this long is closed; 0 for never.
    pub server_idle_timeout_ms: u64,
    /// A server connection of this age is not reused; 0 for no limit.
    pub server_lifetime_ms: u64,
    /// Prepared statements that a server connection keeps.
    pub prepared_statements_max: usize,
    /// The longest statement that is analyzed in full and can be prepared by name, in bytes.
    pub query_bytes_max: usize,
    /// Channels that a client may listen to through a shared connection; with more it keeps a connection of its own.
    pub listen_channels_max: usize,
    /// The channel limit of one shared listener. A client that would exceed it keeps a dedicated connection.
    pub listener_channels_max: usize,
    /// The limit for one client's queued notifications, in bytes. Exceeding it ends the session.
    pub notifications_bytes_max: usize,
    /// Whether writing transactions carry a marker, which determines the outcome of a COMMIT whose server connection
    /// was lost.
    pub resolve_commits: bool,
    /// How long a client waits for the outcome of such a COMMIT.
    pub resolve_wait_ms: u64,
    /// The delay before the response to a login with a wrong password.
    pub failed_login_delay_ms: u64,
    /// Whether server connections by TCP are encrypted: `off`, `prefer`, `require` or `verify-full`.
    pub server_tls: ServerTls,
    /// The CA certificates (PEM) that `verify-full` trusts; empty for the cluster CA.
    pub server_tls_ca_file: PathBuf,
    /// Whether clients must present a certificate in addition to their password: `off`, `allow` or `require`.
    pub client_certificates: ClientCertificates,
    /// The CA certificates (PEM) for client certificates; required unless `client_certificates` is `off`.
    pub tls_client_ca_file: PathBuf,
    /// The revocation lists (PEM) for client certificates; empty for none.
    pub tls_client_crl_file: PathBuf,
    /// The certificate chain (PEM) that the endpoints present; empty for the node certificate.
    pub tls_cert_file: PathBuf,
    /// The private key (PEM) of `tls_cert_file`.
    pub tls_key_file: PathBuf,
    /// How often the certificate files are checked for changes.
    pub tls_reload_interval_ms: u64,
    /// The roles that the holder of a certificate may use in addition to the role that it names.
    pub certificate_roles: Vec<CertificateRole>,
    /// Idle time before TCP keepalive probes, at least 1 s. A lost peer is detected after about twice this time.
    pub keepalive_ms: u64,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            read_listen: SocketAddr::from(([127, 0, 0, 1], 5001)),
            write_listen: SocketAddr::from(([127, 0, 0, 1], 5002)),
            split_listen: None,
            split_names_max_age_ms: 10_000,
            split_texts_max: 4_096,
            fetch_rows_max: 100_000,
            enforce_fetch_rows_max: false,
            proxy_protocol_from: Vec::new(),
            hba: Vec::new(),
            clients_max: 2_000,
            user_clients_max: 0,
            startups_max: 256,
            startup_timeout_ms: 10_000,
            startup_bytes_max: 10_000,
            connect_timeout_ms: 2_000,
            read_wait_ms: 2_000,
            write_wait_ms: 10_000,
            retry_ms: 50,
            read_lag_max_ms: 10_000,
            position_timeout_ms: 1_000,
            primary_change_grace_ms: 200,
            without_majority: WithoutMajority::Read,
            drain_ms: 1_000,
            farewell_ms: 500,
            pool_mode: PoolMode::Auto,
            read_route: ReadRoute::Split,
            consistency: Consistency::Fresh,
            workers: 0,
            pool_size: 20,
            pool_size_min: 0,
            pools: Vec::new(),
            query_wait_timeout_ms: 120_000,
            server_idle_timeout_ms: 600_000,
            server_lifetime_ms: 3_600_000,
            prepared_statements_max: 200,
            query_bytes_max: 1024 * 1024,
            listen_channels_max: 1_000,
            listener_channels_max: 10_000,
            notifications_bytes_max: 4 * 1024 * 1024,
            resolve_commits: true,
            resolve_wait_ms: 10_000,
            failed_login_delay_ms: 500,
            server_tls: ServerTls::Prefer,
            server_tls_ca_file: PathBuf::new(),
            client_certificates: ClientCertificates::Off,
            tls_client_ca_file: PathBuf::new(),
            tls_client_crl_file: PathBuf::new(),
            tls_cert_file: PathBuf::new(),
            tls_key_file: PathBuf::new(),
            tls_reload_interval_ms: 5_000,
            certificate_roles: Vec::new(),
            keepalive_ms: 10_000,
        }
    }
}

impl Config {
    /// The CA file for client certificates, if clients are asked for one.
    pub fn client_authority(&self) -> Option<&Path> {
        match self.client_certificates {
            ClientCertificates::Off => None,
            ClientCertificates::Allow | ClientCertificates::Require => {
                Some(&self.tls_client_ca_file)
            }
        }
    }

    /// The certificate and the key of the endpoints, unless they present the node certificate.
    pub fn endpoint_certificate(&self) -> Option<(PathBuf, PathBuf)> {
        let is_set = !self.tls_cert_file.as_os_str().is_empty();
        is_set.then(|| (self.tls_cert_file.clone(), self.tls_key_file.clone()))
    }

    /// The revocation list file for client certificates, if there is one.
    pub fn client_revocations(&self) -> Option<&Path> {
        let file = self.tls_client_crl_file.as_path();
        (!file.as_os_str().is_empty()).then_some(file)
    }

    /// Fails with the first invalid line of `hba`.
    pub(crate) fn validate_hba(&self) -> anyhow::Result<()> {
        Rules::parse(&self.hba).map(drop).map_err(|error| anyhow!("router.hba: {error}"))
    }

    /// The endpoints that an agent has.
    pub(crate) fn endpoints(&self) -> impl Iterator<Item = Endpoint> + use<> {
        let split = self.split_listen.map(|_| Endpoint::Split);
        [Endpoint::Read, Endpoint::Write].into_iter().chain(split)
    }

    /// How long a client waits for a node that can serve it.
    pub(crate) fn node_wait(&self, endpoint: Endpoint) -> Duration {
        Duration::from_millis(match endpoint {
            Endpoint::Read => self.read_wait_ms,
            Endpoint::Write | Endpoint::Split => self.write_wait_ms,
        })
    }

    /// Where an endpoint listens, as configured.
    pub(crate) fn listens(&self, endpoint: Endpoint) -> SocketAddr {
        match endpoint {
            Endpoint::Read => self.read_listen,
            Endpoint::Write => self.write_listen,
            Endpoint::Split => self.split_listen.unwrap_or(self.write_listen),
        }
    }
}

/// Networks, or single addresses.
fn networks<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<IpNet>, D::Error> {
    let network = |text: &String| {
        let text = text.trim();
        let single = || text.parse::<IpAddr>().map(IpNet::from);
        text.parse().or_else(|_| single()).map_err(|_| {
            let why = format!("\"{text}\" is not an IP address or a network such as 10.0.0.0/8");
            serde::de::Error::custom(why)
        })
    };
    Vec::<String>::deserialize(from)?.iter().map(network).collect()
}

/// A port of the router where clients connect.
#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Serialize,
    Deserialize,
    utoipa::ToSchema,
)]
#[serde(rename_all = "lowercase")]
pub enum Endpoint {
    /// Any healthy node.
    Read,
    /// The primary.
    Write,
    /// Reads on any healthy node, writes on the primary.
    Split,
}

impl Endpoint {
    pub(crate) const COUNT: usize = 3;

    /// The name in metrics, logs and errors.
    pub fn name(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Write => "write",
            Self::Split => "split",
        }
    }
}

/// What is done on the side of a cut network that has no majority.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum WithoutMajority {
    /// Writes wait, since the others may have another primary. Of two nodes each goes on.
    #[default]
    Read,
    /// They go on. What both sides write of one row meets as a conflict later.
    Write,
}

/// When a client gets a server connection, and for how long.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum PoolMode {
    /// Like `session`, but like `transaction` for logins to a database with distributed tables.
    #[default]
    Auto,
    /// For each transaction. Session state that cannot move to another connection pins the session.
    Transaction,
    /// Each client has its own backend.
    Session,
    /// For each request, which must not leave a transaction open.
    Statement,
}

impl PoolMode {
    /// The mode in a database without distributed tables.
    pub(crate) fn usual(self) -> Self {
        if self == Self::Auto { Self::Session } else { self }
    }
}

/// Where the read endpoint runs writes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ReadRoute {
    /// On the primary, as the split endpoint does.
    #[default]
    Split,
    /// On the session's node (multi-master replication).
    Any,
}

/// How consistent the reads of a session are (`synapsedb.consistency`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum Consistency {
    /// Each transaction reads from whichever node has the least to do, as far as that node is.
    Eventual,
    /// A session sees what it has written and what it has seen, and stays on its node while that serves.
    Session,
    /// Also, a read that the router sends to a replica sees every commit that the primary has acknowledged.
    #[default]
    Fresh,
    /// A transaction sees all that was acknowledged to anybody before it began.
    Global,
}

impl Consistency {
    const ALL: [Self; 4] = [Self::Eventual, Self::Session, Self::Fresh, Self::Global];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Eventual => "eventual",
            Self::Session => "session",
            Self::Fresh => "fresh",
            Self::Global => "global",
        }
    }

    /// Parses a value of `SET synapsedb.consistency`.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|one| text.eq_ignore_ascii_case(one.name()))
    }

    /// Whether a session stays on its node.
    pub(crate) fn keeps_home(self) -> bool {
        match self {
            Self::Eventual => false,
            Self::Session | Self::Fresh | Self::Global => true,
        }
    }
}

/// Whether server connections by TCP are encrypted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ServerTls {
    /// Never.
    Off,
    /// If the server offers TLS. Its certificate is not verified, but SCRAM is bound to it.
    #[default]
    Prefer,
    /// Always. The server's certificate is not verified, but SCRAM is bound to it.
    Require,
    /// Always, with a certificate from a trusted CA.
    VerifyCa,
    /// Always, with a certificate from a trusted CA that matches the host of the server's address.
    VerifyFull,
}

impl ServerTls {
    /// The name in the configuration.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Off => "off",
            Self::Prefer => "prefer",
            Self::Require => "require",
            Self::VerifyCa => "verify-ca",
            Self::VerifyFull => "verify-full",
        }
    }

    /// The equivalent mode of libpq.
    pub(crate) fn ssl_mode(self) -> SslMode {
        match self {
            Self::Off => SslMode::Disable,
            Self::Prefer => SslMode::Prefer,
            Self::Require => SslMode::Require,
            Self::VerifyCa => SslMode::VerifyCa,
            Self::VerifyFull => SslMode::VerifyFull,
        }
    }
}

/// Whether clients must present a certificate in addition to their password.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ClientCertificates {
    /// No certificate is requested.
    #[default]
    Off,
    /// A certificate is optional, but if presented must be trusted and name the role.
    Allow,
    /// A certificate is required, as with `clientcert=verify-full` in `pg_hba.conf`.
    Require,
}

/// A role that the holder of a certificate may use, although the certificate names another.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct CertificateRole {
    /// The common name (CN) in the certificate.
    pub certificate: String,
    /// The role.
    pub role: String,
}
