//! Client login, from the first byte to an established session: encryption, authentication and admission.

pub(crate) mod cancel;
pub(crate) mod capacity;
pub(crate) mod certificates;
mod first_connection;
mod first_packet;
mod host_rules;
pub(crate) mod limits;
mod negotiation;
mod overflow;
mod pending_client;
mod permission;
mod proxy_protocol;
pub(crate) mod revocation;
mod role_lookup;
pub(crate) mod roles;
mod tls;

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use synapsedb_cluster::audit;
use tokio::time::timeout;

use crate::config::Endpoint;
use crate::metrics::RefusalReason;
use crate::servers::session_entry::{Client, SessionEntry};
use crate::session::Session;
use crate::session::handover::HandoverState;
use crate::session::worker::Worker;
use crate::wire::event_loop::Tcp;
use crate::wire::listen;
use crate::wire::messages::Failure;
use crate::wire::socket::Socket;
use capacity::Capacity;
use certificates::Certificates;
use host_rules::HostRules;
use limits::{ClientCounts, ClientSlot, Slot, Slots};
use negotiation::{InitialRequest, greet, identify};
use overflow::{Overflow, StartupSlot};
use pending_client::PendingClient;
use revocation::RoleChecks;
use role_lookup::Roles;

/// The admission state that all workers of this agent share.
pub(crate) struct Admission {
    /// The certificate for clients; without it, TLS requests are declined.
    pub(crate) tls: Option<Certificates>,
    tls_required: bool,
    pub(crate) clients: Slots,
    /// The slots for connections that have not sent a startup packet yet.
    pub(crate) startups: Slots,
    overflow: Overflow,
    cancels: Slots,
    counts: ClientCounts,
    failed_logins: audit::Limiter,
    /// Development mode: roles that have the default password are not prompted for it.
    development: bool,
    /// Derives the salt of a nonexistent role, so that it resembles an existing role.
    mock_secret: [u8; 32],
}

impl Admission {
    pub(crate) fn new(tls: Option<Certificates>, tls_required: bool, development: bool) -> Self {
        Self {
            tls,
            tls_required,
            development,
            clients: Slots::default(),
            startups: Slots::default(),
            overflow: Overflow::default(),
            cancels: Slots::default(),
            counts: ClientCounts::default(),
            failed_logins: audit::Limiter::default(),
            mock_secret: rand::random(),
        }
    }

    /// Enforces `tls.required`. A Unix-domain socket is accepted: it relays a TLS client of the previous agent.
    pub(crate) fn check_encryption(&self, client: &Socket) -> Result<(), Refusal> {
        if !self.tls_required || !matches!(client, Socket::Tcp(_)) {
            return Ok(());
        }
        let failure = Failure {
            sqlstate: "28000",
            message: "connection requires TLS because tls.required is on".to_owned(),
            hint: "Connect with sslmode=require or sslmode=verify-full.".to_owned(),
        };
        Err(Refusal::new(RefusalReason::Tls, &failure))
    }
}

/// Performs the logins of one worker's clients.
pub(crate) struct Acceptor {
    pub(crate) worker: Rc<Worker>,
    pub(crate) admission: Arc<Admission>,
    roles: Roles,
    role_checks: RoleChecks,
    host_rules: HostRules,
}

impl Acceptor {
    pub(crate) fn new(worker: Rc<Worker>, admission: Arc<Admission>) -> Self {
        let roles = Roles::new(Rc::clone(&worker.routes));
        Self {
            worker,
            admission,
            roles,
            role_checks: RoleChecks::default(),
            host_rules: HostRules::default(),
        }
    }
}

/// Reads and authorizes a client's request; `None` if no session results. `starting` is its slot among the connections
/// that have not sent a startup packet.
pub(crate) async fn come_in(
    acceptor: Rc<Acceptor>,
    endpoint: Endpoint,
    stream: Tcp,
    starting: StartupSlot,
) -> Option<LoginOutcome> {
    let worker = &acceptor.worker;
    if let Err(error) = listen::tune(&stream, worker.config().keepalive_ms) {
        tracing::debug!(endpoint = endpoint.name(), "client disconnected immediately: {error}");
        return None;
    }
    let startup_timeout = Duration::from_millis(worker.config().startup_timeout_ms);
    let negotiate = async |stream: Tcp| {
        let (stream, from) = identify(worker, endpoint, stream).await?;
        Some((greet(&acceptor, endpoint, stream).await?, from))
    };
    // An overflow slot is not kept while a client delays closing its connection.
    let (negotiated, starting, farewell) = match starting {
        StartupSlot::Regular(slot) => {
            // As in PostgreSQL, a client that exceeds the timeout receives no message.
            let negotiated = timeout(startup_timeout, negotiate(stream)).await;
            (negotiated.map_err(|_| RefusalReason::Slow), slot, worker.farewell())
        }
        StartupSlot::Overflow(slot) => {
            let negotiated = Box::pin(acceptor.admission.overflow.serve(stream, negotiate)).await;
            (negotiated.ok_or(RefusalReason::TooManyStartups), slot, Duration::ZERO)
        }
    };
    let negotiated = negotiated.inspect_err(|why| worker.servers.metrics.refused(endpoint, *why));
    let (((client, shown), first), from) = negotiated.ok()??;
    match first {
        InitialRequest::Cancel { pid, key } => {
            let max = Capacity::of(&worker.config()).cancels;
            let _slot = acceptor.admission.cancels.take(max).unwrap_or(starting);
            cancel::pass_on(worker, pid, key).await;
            client.part(b"", farewell).await;
            None
        }
        InitialRequest::Session(startup) => {
            let acceptor = Rc::clone(&acceptor);
            let pending = PendingClient::new(acceptor, endpoint, (client, shown), from);
            match pending.slot() {
                Ok(slot) => {
                    drop(starting);
                    pending.welcome(startup, slot, startup_timeout).await
                }
                Err(refusal) => {
                    pending.refuse(&startup, refusal, farewell).await;
                    None
                }
            }
        }
    }
}

/// Admits a client that logged in at the previous agent.
pub(crate) fn move_in(
    acceptor: &Acceptor,
    io: Socket,
    packed: HandoverState,
) -> Option<(Box<Session>, ClientSlot)> {
    let (Acceptor { worker, admission, .. }, Client { user, database, .. }) =
        (acceptor, &packed.client);
    let slot = admission.clients.take(usize::MAX)?;
    let slot = admission.counts.enter(&worker.config(), None, user, database, slot).ok()?;
    Some((Session::move_in(Rc::clone(worker), io, packed), slot))
}

/// Why a client is refused, and the response to send, which is empty if the client has disconnected.
pub(crate) struct Refusal {
    pub(crate) why: RefusalReason,
    pub(crate) last: Bytes,
}

impl Refusal {
    pub(crate) fn new(why: RefusalReason, failure: &Failure) -> Self {
        Self { why, last: failure.fatal() }
    }
}

fn wrong_password(user: &str) -> Refusal {
    Refusal::new(RefusalReason::Password, &password_failure(user))
}

fn password_failure(user: &str) -> Failure {
    Failure::new("28P01", format!("password authentication failed for user \"{user}\""), "")
}

/// The kind of session that results from a successful login.
pub(crate) enum LoginOutcome {
    /// A session, and the slot that it takes.
    Session(Box<Session>, ClientSlot),
    Operator(Box<Operator>),
}

/// A user of the admin console.
pub(crate) struct Operator {
    pub(crate) io: Socket,
    pub(crate) entry: Rc<SessionEntry>,
    /// Whether the user may run commands that change state.
    pub(crate) may_change: bool,
    pub(crate) slot: Slot,
}
