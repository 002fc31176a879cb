//! The router's metrics: `synapsedb_router_*`.

use std::sync::atomic::{AtomicU64, Ordering};

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;
use synapsedb_core::outcome::CommitStatus;

use crate::api::Totals;
use crate::config::Endpoint;

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct ByEndpoint {
    endpoint: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct ByReason {
    reason: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct ByNode {
    node: u16,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct ByOutcome {
    outcome: &'static str,
}

/// Why a connection did not become a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RefusalReason {
    TooManyStartups,
    TooManyClients,
    Slow,
    Malformed,
    Tls,
    NoNode,
    ServerNotNow,
    /// The server refused the login: no such database, for instance.
    Server,
    Password,
    /// `router.hba` does not admit the client.
    HostRule,
    /// The client disconnected before the login completed.
    Gone,
    Draining,
}

impl RefusalReason {
    const ALL: [Self; 12] = [
        Self::TooManyStartups,
        Self::TooManyClients,
        Self::Slow,
        Self::Malformed,
        Self::Tls,
        Self::NoNode,
        Self::ServerNotNow,
        Self::Server,
        Self::Password,
        Self::HostRule,
        Self::Gone,
        Self::Draining,
    ];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::TooManyStartups => "too_many_startups",
            Self::TooManyClients => "too_many_clients",
            Self::Slow => "startup_timeout",
            Self::Malformed => "malformed",
            Self::Tls => "tls",
            Self::NoNode => "no_node",
            Self::ServerNotNow => "server_not_now",
            Self::Server => "server",
            Self::Password => "password",
            Self::HostRule => "hba",
            Self::Gone => "gone",
            Self::Draining => "draining",
        }
    }
}

/// How a session ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EndedBy {
    Client,
    ClientLost,
    Server,
    ServerLost,
    PrimaryChanged,
    Draining,
    /// By an operator.
    Killed,
    /// The session's shared listener was lost, or the client did not read its notifications.
    Deaf,
}

impl EndedBy {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Client => "client",
            Self::ClientLost => "client_lost",
            Self::Server => "server",
            Self::ServerLost => "server_lost",
            Self::PrimaryChanged => "primary_changed",
            Self::Draining => "draining",
            Self::Killed => "killed",
            Self::Deaf => "deaf",
        }
    }
}

#[derive(Default)]
pub(crate) struct Metrics {
    opened: Family<ByEndpoint, Counter>,
    ended: Family<ByReason, Counter>,
    refused: Family<ByReason, Counter>,
    /// By endpoint: the denied connections, and those that violated the protocol.
    denied: [AtomicU64; Endpoint::COUNT],
    malformed: [AtomicU64; Endpoint::COUNT],
    connect_failures: Family<ByNode, Counter>,
    connect_failures_all: Counter,
    pub(crate) cancels: Counter,
    repeats: Counter,
    misjudged: Counter,
    not_shown: Counter,
    outcomes: Family<ByOutcome, Counter>,
    global_commits: Family<ByOutcome, Counter>,
}

impl Metrics {
    pub(crate) fn register(registry: &mut Registry) -> Self {
        let metrics = Self::default();
        metrics.add_to(registry);
        metrics
    }

    fn add_to(&self, registry: &mut Registry) {
        registry.register(
            "synapsedb_router_sessions_opened",
            "Sessions started",
            self.opened.clone(),
        );
        registry.register(
            "synapsedb_router_sessions_ended",
            "Sessions ended, by cause",
            self.ended.clone(),
        );
        registry.register(
            "synapsedb_router_refused",
            "Connections rejected or closed before a session started",
            self.refused.clone(),
        );
        registry.register(
            "synapsedb_router_connect_failures",
            "Failed attempts to connect to a node's PostgreSQL server",
            self.connect_failures.clone(),
        );
        registry.register(
            "synapsedb_router_cancels",
            "Cancel requests forwarded",
            self.cancels.clone(),
        );
        registry.register(
            "synapsedb_router_reads_repeated",
            "Reads retried on another node because their node was lost before it responded",
            self.repeats.clone(),
        );
        registry.register(
            "synapsedb_router_misjudged",
            "Statements of the split endpoint that were classified as reads but attempted to write; they wrote nothing",
            self.misjudged.clone(),
        );
        registry.register(
            "synapsedb_router_not_shown",
            "Transactions rejected because no node reached the required consistency in time",
            self.not_shown.clone(),
        );
        registry.register(
            "synapsedb_router_outcomes",
            "Commits and writes outside a transaction that were lost with their server connection, by outcome",
            self.outcomes.clone(),
        );
        registry.register(
            "synapsedb_router_global_commits",
            "Commits of write transactions with commit scope majority or all, by outcome",
            self.global_commits.clone(),
        );
    }

    /// `outcome` is `committed`, `aborted` or `unknown`.
    pub(crate) fn global_commit(&self, outcome: &'static str) {
        self.global_commits.get_or_create_owned(&ByOutcome { outcome }).inc();
    }

    pub(crate) fn not_shown(&self) {
        self.not_shown.inc();
    }

    pub(crate) fn misjudged(&self) {
        self.misjudged.inc();
    }

    pub(crate) fn repeated(&self) {
        self.repeats.inc();
    }

    pub(crate) fn outcome(&self, known: CommitStatus) {
        let outcome = match known {
            CommitStatus::Committed(_) => "committed",
            CommitStatus::Aborted => "aborted",
            CommitStatus::Unknown => "unknown",
        };
        self.outcomes.get_or_create_owned(&ByOutcome { outcome }).inc();
    }

    pub(crate) fn opened(&self, endpoint: Endpoint) {
        self.opened_counter(endpoint).inc();
    }

    pub(crate) fn ended(&self, by: EndedBy) {
        self.ended_counter(by).inc();
    }

    pub(crate) fn refused(&self, endpoint: Endpoint, why: RefusalReason) {
        let counter = match why {
            RefusalReason::Slow
            | RefusalReason::Malformed
            | RefusalReason::Tls
            | RefusalReason::Gone => &self.malformed,
            RefusalReason::TooManyStartups
            | RefusalReason::TooManyClients
            | RefusalReason::NoNode
            | RefusalReason::ServerNotNow
            | RefusalReason::Server
            | RefusalReason::Password
            | RefusalReason::HostRule
            | RefusalReason::Draining => &self.denied,
        };
        counter[endpoint as usize].fetch_add(1, Ordering::Relaxed);
        self.refused.get_or_create_owned(&ByReason { reason: why.name() }).inc();
    }

    pub(crate) fn connect_failure(&self, node: u16) {
        self.connect_failures.get_or_create_owned(&ByNode { node }).inc();
        self.connect_failures_all.inc();
    }

    /// The sessions started at the endpoint, the denied connections, and the protocol violations.
    pub(crate) fn arrivals(&self, endpoint: Endpoint) -> (u64, u64, u64) {
        let place = endpoint as usize;
        let of = |counters: &[AtomicU64; Endpoint::COUNT]| counters[place].load(Ordering::Relaxed);
        (self.opened_counter(endpoint).get(), of(&self.denied), of(&self.malformed))
    }

    /// Attempts to reach the node's server that failed.
    pub(crate) fn connect_failures(&self, node: u16) -> u64 {
        self.connect_failures.get_or_create_owned(&ByNode { node }).get()
    }

    pub(crate) fn totals(&self) -> Totals {
        let refused = |why: RefusalReason| {
            self.refused.get_or_create_owned(&ByReason { reason: why.name() }).get()
        };
        Totals {
            read_sessions: self.opened_counter(Endpoint::Read).get(),
            write_sessions: self.opened_counter(Endpoint::Write).get(),
            split_sessions: self.opened_counter(Endpoint::Split).get(),
            refused: RefusalReason::ALL.into_iter().map(refused).sum(),
            connect_failures: self.connect_failures_all.get(),
            ended_primary_changed: self.ended_counter(EndedBy::PrimaryChanged).get(),
            ended_server_lost: self.ended_counter(EndedBy::ServerLost).get(),
            cancels: self.cancels.get(),
        }
    }

    fn opened_counter(&self, endpoint: Endpoint) -> Counter {
        self.opened.get_or_create_owned(&ByEndpoint { endpoint: endpoint.name() })
    }

    fn ended_counter(&self, by: EndedBy) -> Counter {
        self.ended.get_or_create_owned(&ByReason { reason: by.name() })
    }
}
