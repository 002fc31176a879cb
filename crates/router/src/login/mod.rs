//! Client login, from the first byte to an established session: encryption, authentication and admission.

pub(crate) mod cancel;
pub(crate) mod capacity;
pub(crate) mod certificates;
mod first_connection;
mod first_packet;
mod host_rules;
pub(crate) mod limits;
mod overflow;
mod permission;
mod proxy_protocol;
pub(crate) mod revocation;
mod role_lookup;
pub(crate) mod roles;
mod tls;

use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use synapsedb_cluster::audit;
use synapsedb_cluster::postgres::DEFAULT_PASSWORD;
use synapsedb_cluster::tls::clients::LoadedCertificate;
use synapsedb_core::hba;
use synapsedb_pg::scram::{Keys, ScramError, ServerExchange, Verifier};
use synapsedb_pg::wire::startup as wire;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::timeout;

use crate::config::{CONSOLE_DATABASE, Endpoint, WithoutMajority};
use crate::metrics::RefusalReason;
use crate::servers::account::Account;
use crate::servers::baseline::Baseline;
use crate::servers::session_entry::{Client, SessionEntry, draining};
use crate::session::handover::HandoverState;
use crate::session::startup_settings;
use crate::session::worker::Worker;
use crate::session::{Greeting, Session};
use crate::wire::event_loop::Tcp;
use crate::wire::listen;
use crate::wire::messages::{Failure, HEADER_BYTES, error_field, split_text, violation};
use crate::wire::socket::Socket;
use capacity::Capacity;
use certificates::Certificates;
use first_packet::{FirstPacket, StartupError, StartupPacket};
use host_rules::HostRules;
use limits::{ClientCounts, ClientSlot, Slot, Slots};
use overflow::{Overflow, StartupSlot};
use revocation::RoleChecks;
use role_lookup::{RoleLookup, Roles};
use roles::Role;

/// A client may ask for GSSAPI, then for TLS, and must then begin.
const FIRST_PACKETS_MAX: usize = 3;
/// The longest message of a SASL exchange.
const SASL_BYTES_MAX: usize = 2_048;
/// If a client takes longer to prove its password, its role is looked up again.
const LOOKUP_AGE_MAX: Duration = Duration::from_secs(1);

/// What all workers of this agent know of the clients that come in.
pub(crate) struct Admission {
    /// What clients are shown; without it they are told that there is no TLS.
    pub(crate) tls: Option<Certificates>,
    tls_required: bool,
    pub(crate) clients: Slots,
    /// For connections that have not said yet who they are.
    pub(crate) startups: Slots,
    overflow: Overflow,
    cancels: Slots,
    counts: ClientCounts,
    failed_logins: audit::Limiter,
    /// For trying and testing: who has the password that everybody knows is not asked for it.
    development: bool,
    /// Makes up the salt of a role that does not exist, so that it looks like one that does.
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

    /// Enforces `tls.required`. A Unix-domain socket is the relay of a TLS client of the previous agent.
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

/// Finds out what a client wants and whether it may have it; `None` when that was all. `starting` is its place among
/// those that have not said who they are.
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
            let pending = PendingClient { acceptor, endpoint, client, shown, from, detail: None };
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

/// Lets in a client that has logged in at the former agent.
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

/// Finds out who a connection is from; `None` if it ends or begins with what is no header.
async fn identify(
    worker: &Worker,
    endpoint: Endpoint,
    mut stream: Tcp,
) -> Option<(Tcp, Option<SocketAddr>)> {
    let peer = stream.peer_addr().ok();
    match proxy_protocol::client(&mut stream, peer, &worker.config().proxy_protocol_from).await {
        Ok(from) => Some((stream, from)),
        Err(error) if error.kind() == std::io::ErrorKind::InvalidData => {
            worker.servers.metrics.refused(endpoint, RefusalReason::Malformed);
            tracing::warn!(?peer, "router: connection rejected: {error}");
            None
        }
        Err(_) => None,
    }
}

/// A client's first request after encryption has been negotiated.
enum InitialRequest {
    Cancel { pid: u32, key: Bytes },
    Session(StartupPacket),
}

/// Settles encryption and reads what the client wants; `None` if it was refused (and told so) or has gone.
async fn greet(
    acceptor: &Acceptor,
    endpoint: Endpoint,
    stream: Tcp,
) -> Option<(tls::NegotiatedSocket, InitialRequest)> {
    let worker = &acceptor.worker;
    let (mut client, mut shown) = tls::begin(acceptor, endpoint, stream).await?;
    for _ in 0..FIRST_PACKETS_MAX {
        let packet = first_packet::read(&mut client, worker.config().startup_bytes_max).await;
        match (packet, client) {
            (Ok(FirstPacket::Startup { minor, parameters, .. }), client) => {
                return Some((
                    (client, shown),
                    InitialRequest::Session(StartupPacket::new(minor, parameters)),
                ));
            }
            (Ok(FirstPacket::Cancel { pid, key }), client) => {
                return Some(((client, shown), InitialRequest::Cancel { pid, key }));
            }
            (Ok(FirstPacket::Ssl), Socket::Tcp(stream)) => {
                (client, shown) = encrypt(acceptor, endpoint, stream).await?;
            }
            (Ok(FirstPacket::Gss), Socket::Tcp(mut stream)) => {
                stream.write_all(b"N").await.ok()?;
                client = Socket::Tcp(stream);
            }
            (Ok(FirstPacket::Ssl | FirstPacket::Gss), client) => {
                let error = StartupError::Layout("the connection is already encrypted");
                refuse_startup(worker, endpoint, client, &error).await;
                return None;
            }
            (Err(error), client) => {
                refuse_startup(worker, endpoint, client, &error).await;
                return None;
            }
        }
    }
    let error = StartupError::Layout("too many encryption requests");
    refuse_startup(worker, endpoint, client, &error).await;
    None
}

async fn encrypt(
    acceptor: &Acceptor,
    endpoint: Endpoint,
    mut stream: Tcp,
) -> Option<tls::NegotiatedSocket> {
    if acceptor.admission.tls.is_none() {
        stream.write_all(b"N").await.ok()?;
        return Some((Socket::Tcp(stream), None));
    }
    stream.write_all(b"S").await.ok()?;
    tls::encrypt(acceptor, endpoint, stream).await
}

async fn refuse_startup(worker: &Worker, endpoint: Endpoint, client: Socket, error: &StartupError) {
    // Whoever connects and goes without a word is a port probe, not worth a count.
    let Some(sqlstate) = error.sqlstate() else { return };
    let failure = Failure {
        sqlstate,
        message: error.to_string(),
        hint: "This port expects version 3 of the PostgreSQL protocol.".to_owned(),
    };
    worker.servers.metrics.refused(endpoint, RefusalReason::Malformed);
    client.part(&failure.fatal(), worker.farewell()).await;
}

/// Why a client does not become a session, and what it is told; empty when it has gone.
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
    Refusal::new(RefusalReason::Password, &LoginFailure::wrong_password(user).failure)
}

fn timed_out(limit: Duration) -> Refusal {
    let message = format!("could not complete the login within {} ms", limit.as_millis());
    let hint = "Try again shortly. If this persists, run `synapsedb status`, or raise router.startup_timeout_ms.";
    Refusal::new(RefusalReason::Slow, &Failure::new("57P03", message, hint))
}

fn gone(_: std::io::Error) -> Refusal {
    Refusal { why: RefusalReason::Gone, last: Bytes::new() }
}

/// The kind of session that results from a successful login.
pub(crate) enum LoginOutcome {
    /// A session, and the slot that it takes.
    Session(Box<Session>, ClientSlot),
    Operator(Box<Operator>),
}

/// Somebody who has come in to the console.
pub(crate) struct Operator {
    pub(crate) io: Socket,
    pub(crate) entry: Rc<SessionEntry>,
    /// May do more than look.
    pub(crate) may_change: bool,
    pub(crate) slot: Slot,
}

/// A client that has sent its startup packet.
struct PendingClient {
    acceptor: Rc<Acceptor>,
    endpoint: Endpoint,
    client: Socket,
    /// The certificate that it was shown.
    shown: Option<Arc<LoadedCertificate>>,
    from: Option<SocketAddr>,
    /// The cause of a refusal, for the log only.
    detail: Option<String>,
}

impl PendingClient {
    /// Makes it a session, or tells it why not.
    async fn welcome(
        mut self,
        startup: StartupPacket,
        slot: Slot,
        time_limit: Duration,
    ) -> Option<LoginOutcome> {
        let refusal = match self.log_in(&startup, slot, time_limit).await {
            Ok(admitted) => return Some(self.begin(&startup, admitted)),
            Err(refusal) => refusal,
        };
        // The connection needs a slot for as long as it is open.
        let Acceptor { worker, admission, .. } = &*self.acceptor;
        let slot = admission.startups.take(Capacity::of(&worker.config()).startups);
        let farewell = if slot.is_some() { worker.farewell() } else { Duration::ZERO };
        self.refuse(&startup, refusal, farewell).await;
        None
    }

    /// Counts and logs a failed login, and closes the connection.
    async fn refuse(self, startup: &StartupPacket, refusal: Refusal, farewell: Duration) {
        self.acceptor.worker.servers.metrics.refused(self.endpoint, refusal.why);
        // psql disconnects in order to prompt for the password.
        if refusal.why != RefusalReason::Gone {
            // The message is omitted, because it can quote a startup option that contains a secret.
            let error = refusal.last.get(HEADER_BYTES..).unwrap_or_default();
            let entry = audit::Entry::new("login failed")
                .field("role", startup.user())
                .field("database", startup.database())
                .optional("address", self.from.map(|from| from.ip().to_canonical()))
                .field("endpoint", self.endpoint.name())
                .field("reason", refusal.why.name())
                .optional("sqlstate", error_field(error, b'C'))
                .optional("detail", self.detail.as_ref());
            self.acceptor.admission.failed_logins.log(entry);
        }
        self.client.part(&refusal.last, farewell).await;
    }

    /// The wait for the contents of a new database has its own timeout, and does not count toward `time_limit`.
    async fn log_in(
        &mut self,
        startup: &StartupPacket,
        slot: Slot,
        time_limit: Duration,
    ) -> Result<AdmittedClient, Refusal> {
        let started = Instant::now();
        let verified = timeout(time_limit, self.verify_identity(startup)).await;
        let mut identity = verified.map_err(|_| timed_out(time_limit))??;
        let remaining = time_limit.saturating_sub(started.elapsed());
        if self.await_contents(startup.database(), &identity.lookup).await {
            identity.is_outdated = true;
        }
        let admitted = timeout(remaining, self.admit(startup, identity, slot)).await;
        admitted.map_err(|_| timed_out(time_limit))?
    }

    async fn admit(
        &mut self,
        startup: &StartupPacket,
        identity: VerifiedIdentity,
        slot: Slot,
    ) -> Result<AdmittedClient, Refusal> {
        let (user, database) = (startup.user(), startup.database());
        let worker = Rc::clone(&self.acceptor.worker);
        let VerifiedIdentity { mut lookup, keys, is_outdated } = identity;
        if is_outdated {
            let current = self.look_up(startup).await?;
            if current.verifier() != lookup.verifier() {
                return Err(wrong_password(user));
            }
            lookup = current;
        }
        let role = lookup.role().ok_or_else(|| wrong_password(user))?;
        startup_settings::check(&startup.settings, self.endpoint)
            .map_err(|failure| Refusal::new(RefusalReason::Malformed, &failure))?;
        if database == CONSOLE_DATABASE {
            let may_change = permission::may_use_console(&worker.routes.cluster, user, Some(role))?;
            return Ok(AdmittedClient::Operator { user: user.to_owned(), may_change, slot });
        }
        if worker.servers.refuses(database) {
            return Err(Refusal::new(RefusalReason::Server, &permission::disabled(database)));
        }
        let account = worker.servers.account(user, database);
        revocation::check_current(&account, &lookup)?;
        revocation::record_login(&worker, &account, &lookup, keys);
        let counts = &self.acceptor.admission.counts;
        let slot = counts.enter(&worker.config(), Some(role), user, database, slot);
        let slot = slot.map_err(|failure| Refusal::new(RefusalReason::TooManyClients, &failure))?;
        let parameters = self.with_defaults(startup, database, Some(role));
        if account.is_held() && account.baseline(&parameters).is_none() {
            permission::wait_for_resume(&worker, &account).await?;
        }
        let wish = first_connection::ConnectionRequest {
            endpoint: self.endpoint,
            startup_settings: &startup.settings,
            known: lookup.roles().all(|role| role.may_login && role.may_connect),
            replicates: startup.replicates(),
        };
        let (baseline, greeting) =
            first_connection::find(&worker.routes, &account, &parameters, wish).await?;
        // These checks come last, so that the client normally receives the server's own error.
        permission::check_privileges(startup, role)?;
        revocation::check_current(&account, &lookup)?;
        Ok(AdmittedClient::Client(Box::new(NewClient { account, baseline, greeting, slot })))
    }

    /// Checks the client's encryption, address, certificate and password.
    async fn verify_identity(
        &mut self,
        startup: &StartupPacket,
    ) -> Result<VerifiedIdentity, Refusal> {
        self.acceptor.admission.check_encryption(&self.client)?;
        let user = startup.parameter("user").ok_or_else(|| {
            let message = "no PostgreSQL user name specified in startup packet";
            Refusal::new(RefusalReason::Malformed, &Failure::new("28000", message, ""))
        })?;
        self.refuse_the_agents_role(user)?;
        self.check_host_rules(startup, None)?;
        tls::check(&self.acceptor.worker.config(), &self.client, user)
            .map_err(|failure| Refusal::new(RefusalReason::Password, &failure))?;
        let lookup = self.look_up(startup).await?;
        let looked_up = Instant::now();
        let keys = self.authenticate(startup, user, lookup.role()).await?;
        Ok(VerifiedIdentity { lookup, keys, is_outdated: looked_up.elapsed() >= LOOKUP_AGE_MAX })
    }

    /// Looks up the client's role, and applies the host rules to it.
    async fn look_up(&mut self, startup: &StartupPacket) -> Result<Rc<RoleLookup>, Refusal> {
        let (worker, user) = (&self.acceptor.worker, startup.user());
        let until = Instant::now() + worker.config().node_wait(self.endpoint);
        let lookup = loop {
            match Box::pin(self.acceptor.roles.look_up(user, startup.database())).await {
                // The server of a drained node is expected back.
                Err(_) if worker.routes.cluster.is_in_maintenance() && Instant::now() < until => {
                    tokio::time::sleep(Duration::from_millis(worker.config().retry_ms)).await;
                }
                lookup => break lookup,
            }
        };
        let lookup = lookup.map_err(|why| {
            let message = format!("could not verify the password of role \"{user}\": {why}");
            let hint =
                "The local PostgreSQL server of this agent is not responding. Try again shortly.";
            Refusal::new(RefusalReason::NoNode, &Failure::new("57P03", message, hint))
        })?;
        self.detail = match (lookup.role(), lookup.verifier()) {
            (None, _) => Some("role does not exist".to_owned()),
            (Some(_), None) => Some("password is expired or not set".to_owned()),
            (Some(_), Some(_)) => None,
        };
        self.check_host_rules(startup, Some(&lookup))?;
        Ok(lookup)
    }

    /// Applies `router.hba`. Without a `lookup`, does nothing if the rules depend on memberships.
    fn check_host_rules(
        &mut self,
        startup: &StartupPacket,
        lookup: Option<&RoleLookup>,
    ) -> Result<(), Refusal> {
        let undecided = || {
            let failure =
                Failure::new("57P03", "could not evaluate router.hba", "Try again shortly.");
            Refusal::new(RefusalReason::HostRule, &failure)
        };
        let rules = self
            .acceptor
            .host_rules
            .get(&self.acceptor.worker.config().hba)
            .ok_or_else(undecided)?;
        if rules.is_empty() {
            return Ok(());
        }
        let memberships = match (rules.needs_memberships(), lookup) {
            (true, None) => return Ok(()),
            (true, Some(lookup)) => lookup.memberships().ok_or_else(undecided)?,
            (false, _) => &[],
        };
        let client = hba::Client {
            address: self.from.ok_or_else(undecided)?.ip().to_canonical(),
            is_tls: matches!(self.client, Socket::Tls(_)),
            is_physical_replication: startup.is_physical_replication(),
            database: startup.database(),
            role: startup.user(),
        };
        host_rules::check(&rules, &client, memberships).map_err(|(failure, detail)| {
            self.detail = Some(detail);
            Refusal::new(RefusalReason::HostRule, &failure)
        })
    }

    /// A new database has a connection limit of 0 until this node has its contents. Returns whether the client waited.
    async fn await_contents(&self, database: &str, lookup: &RoleLookup) -> bool {
        let cluster = &self.acceptor.worker.routes.cluster;
        let is_closed = |role: &Role| role.database_connections_max == 0 && !role.is_superuser;
        if lookup.role_on(cluster.own).is_some_and(is_closed)
            && let Some(additional) = cluster.additional(database)
        {
            additional.await_contents().await;
            return true;
        }
        false
    }

    /// The startup parameters with the defaults that the router determines at login.
    fn with_defaults(
        &self,
        startup: &StartupPacket,
        database: &str,
        role: Option<&Role>,
    ) -> Vec<(String, String)> {
        let mut parameters = self.with_endpoint_class(startup, database, role);
        // A node that lags behind an ALTER ROLE, or a connection from before it, must not commit without a vote.
        if let Some(scope) = role.and_then(|role| role.commit_scope.as_deref()) {
            startup_settings::default_commit_scope(&mut parameters, scope);
        }
        parameters
    }

    /// The startup parameters with the endpoint's default durability class, unless the client, its role or its database
    /// has chosen a class. As a startup parameter, the default is also what RESET returns to.
    fn with_endpoint_class(
        &self,
        startup: &StartupPacket,
        database: &str,
        role: Option<&Role>,
    ) -> Vec<(String, String)> {
        const SETTING: &str = "synchronous_commit";
        let worker = &self.acceptor.worker;
        let (cluster, mut parameters) = (&worker.routes.cluster, startup.parameters.clone());
        let sets = |text: &str| {
            text.to_ascii_lowercase().replace('-', "_").contains("synchronous_commit=")
        };
        let is_chosen = role.is_some_and(|role| sets(&role.defaults))
            || startup.parameter("options").is_some_and(sets)
            || parameters.iter().any(|(name, _)| name.eq_ignore_ascii_case(SETTING));
        let applies = self.endpoint != Endpoint::Read
            && !startup.replicates()
            && worker.config().without_majority == WithoutMajority::Read
            && (cluster.is_main(database)
                || cluster
                    .databases
                    .as_ref()
                    .is_some_and(|databases| !databases.is_local(database)));
        let replication = cluster.replication.as_ref().filter(|_| applies && !is_chosen);
        let level = replication.and_then(|replication| replication.endpoint_synchronous_commit());
        parameters.extend(level.map(|level| (SETTING.to_owned(), level.to_owned())));
        parameters
    }

    /// One of the `clients_max` slots.
    fn slot(&self) -> Result<Slot, Refusal> {
        let worker = &self.acceptor.worker;
        if worker.routes.cluster.draining.is_cancelled() {
            return Err(Refusal::new(RefusalReason::Draining, &draining()));
        }
        let capacity = Capacity::of(&worker.config());
        self.acceptor.admission.clients.take(capacity.clients).ok_or_else(|| {
            Refusal::new(RefusalReason::TooManyClients, &capacity.exceeded(&worker.config()))
        })
    }

    /// The agent's superuser comes from this machine and past the router only, as pg_hba.conf says.
    fn refuse_the_agents_role(&self, user: &str) -> Result<(), Refusal> {
        let local = self.acceptor.worker.routes.cluster.local.as_ref();
        if local.is_none_or(|local| local.reserved.as_deref() != Some(user)) {
            return Ok(());
        }
        let failure = Failure {
            sqlstate: "28000",
            message: format!(
                "role \"{user}\" is reserved for the agent and cannot connect through the router"
            ),
            hint: "Connect as a different role.".to_owned(),
        };
        Err(Refusal::new(RefusalReason::Password, &failure))
    }

    /// Has the client prove that it is the role, by SCRAM-SHA-256.
    async fn authenticate(
        &mut self,
        startup: &StartupPacket,
        user: &str,
        role: Option<&Role>,
    ) -> Result<Keys, Refusal> {
        let verifier = role.and_then(|role| Verifier::parse(role.verifier.as_deref()?));
        if self.acceptor.admission.development
            && let Some(keys) = verifier.as_ref().and_then(|known| known.keys_of(DEFAULT_PASSWORD))
        {
            let mut out = startup.negotiation();
            wire::authentication_ok(&mut out);
            self.client.say(&out).await.map_err(gone)?;
            return Ok(keys);
        }
        let verifier =
            verifier.unwrap_or_else(|| Verifier::mock(user, &self.acceptor.admission.mock_secret));
        let end_point = match &self.client {
            Socket::Tls(_) => self.shown.as_ref().and_then(|shown| shown.end_point.clone()),
            Socket::Tcp(_) | Socket::Unix(_) => None,
        };
        let mut exchange = ServerExchange::new(verifier, end_point, rand::random());
        let mut out = startup.negotiation();
        wire::authentication_sasl(&mut out, exchange.mechanisms());
        self.client.say(&out).await.map_err(gone)?;

        let first = self.sasl_message().await?;
        let refused = |error: ScramError| LoginFailure::of(error, user);
        let outcome = match sasl_initial(&first) {
            Some((mechanism, data)) => exchange.first(mechanism, data).map_err(refused),
            None => Err(LoginFailure::malformed("malformed SASLInitialResponse")),
        };
        let reply = self.or_slowly(outcome).await?;
        out.clear();
        wire::authentication_sasl_continue(&mut out, &reply);
        self.client.say(&out).await.map_err(gone)?;

        let last = self.sasl_message().await?;
        let outcome = exchange.finish(&last).map_err(refused);
        let (reply, keys) = self.or_slowly(outcome).await?;
        out.clear();
        wire::authentication_sasl_final(&mut out, &reply);
        wire::authentication_ok(&mut out);
        self.client.say(&out).await.map_err(gone)?;
        Ok(keys)
    }

    /// A failed login is answered late, so that guessing takes time.
    async fn or_slowly<T>(&self, outcome: Result<T, LoginFailure>) -> Result<T, Refusal> {
        match outcome {
            Ok(done) => Ok(done),
            Err(LoginFailure { failure, guess }) => {
                if guess {
                    let delay = self.acceptor.worker.config().failed_login_delay_ms;
                    tokio::time::sleep(Duration::from_millis(delay)).await;
                }
                let why = if guess { RefusalReason::Password } else { RefusalReason::Malformed };
                Err(Refusal::new(why, &failure))
            }
        }
    }

    /// The body of the next message, which must be one of a SASL exchange.
    async fn sasl_message(&mut self) -> Result<Vec<u8>, Refusal> {
        let mut header = [0; 5];
        self.client.read_exact(&mut header).await.map_err(gone)?;
        let [tag, length @ ..] = header;
        let length = u32::from_be_bytes(length) as usize;
        if tag != b'p' || !(4..=SASL_BYTES_MAX).contains(&length) {
            let wrong = LoginFailure::malformed("expected SASL response");
            return Err(Refusal::new(RefusalReason::Malformed, &wrong.failure));
        }
        let mut body = vec![0; length - 4];
        self.client.read_exact(&mut body).await.map_err(gone)?;
        Ok(body)
    }

    fn begin(self, startup: &StartupPacket, admitted: AdmittedClient) -> LoginOutcome {
        let worker = Rc::clone(&self.acceptor.worker);
        let pid = worker.next_pid();
        let (user, database) = match &admitted {
            AdmittedClient::Client(client) => {
                (&client.account.user, client.account.database.as_str())
            }
            AdmittedClient::Operator { user, .. } => (user, CONSOLE_DATABASE),
        };
        let client = Client {
            pid,
            endpoint: self.endpoint,
            user: user.to_owned(),
            database: database.to_owned(),
            application: startup.parameter("application_name").unwrap_or_default().to_owned(),
            address: self.from,
            tls: matches!(self.client, Socket::Tls(_)),
            since: SystemTime::now(),
        };
        let entry = Rc::new(SessionEntry::new(client, rand::random()));
        worker.sessions.borrow_mut().insert(pid, Rc::clone(&entry));
        worker.servers.metrics.opened(self.endpoint);
        match admitted {
            AdmittedClient::Client(client) => {
                let NewClient { account, baseline, greeting, slot } = *client;
                entry.dedicated.set(baseline.dedicated.is_some());
                let mut session =
                    Session::new(worker, self.client, account, baseline, entry, greeting);
                session.begin_with(startup.settings.clone());
                LoginOutcome::Session(Box::new(session), slot)
            }
            AdmittedClient::Operator { may_change, slot, .. } => {
                LoginOutcome::Operator(Box::new(Operator {
                    io: self.client,
                    entry,
                    may_change,
                    slot,
                }))
            }
        }
    }
}

/// The result of a client's authentication.
struct VerifiedIdentity {
    lookup: Rc<RoleLookup>,
    keys: Keys,
    /// Whether the role must be looked up again, because it may have changed during the login.
    is_outdated: bool,
}

/// A client that is permitted to log in.
enum AdmittedClient {
    Client(Box<NewClient>),
    /// Somebody who asks for the console.
    Operator {
        user: String,
        may_change: bool,
        slot: Slot,
    },
}

/// A client, and what its startup packet comes to.
struct NewClient {
    account: Rc<Account>,
    baseline: Rc<Baseline>,
    greeting: Greeting,
    slot: ClientSlot,
}

/// A failed authentication.
struct LoginFailure {
    failure: Failure,
    /// It may be somebody who guesses passwords.
    guess: bool,
}

impl LoginFailure {
    fn of(error: ScramError, user: &str) -> Self {
        if error.sqlstate() != "28P01" {
            return Self::malformed(&error.to_string());
        }
        Self::wrong_password(user)
    }

    fn wrong_password(user: &str) -> Self {
        let message = format!("password authentication failed for user \"{user}\"");
        Self { failure: Failure { sqlstate: "28P01", message, hint: String::new() }, guess: true }
    }

    fn malformed(what: &str) -> Self {
        Self { failure: violation(what.to_owned()), guess: false }
    }
}

/// Mechanism and data of a SASLInitialResponse.
fn sasl_initial(body: &[u8]) -> Option<(&str, &[u8])> {
    let (mechanism, rest) = split_text(body)?;
    let mechanism = std::str::from_utf8(mechanism).ok()?;
    let (length, data) = rest.split_first_chunk::<4>()?;
    (i32::from_be_bytes(*length) == data.len() as i32).then_some((mechanism, data))
}
