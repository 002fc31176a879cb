//! Verifies the identity of a client that has sent its startup packet, and starts its session.

mod defaults;
mod password;

use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use synapsedb_cluster::audit;
use synapsedb_cluster::tls::clients::LoadedCertificate;
use synapsedb_core::hba;
use synapsedb_pg::scram::Keys;
use tokio::time::timeout;

use super::capacity::Capacity;
use super::first_packet::StartupPacket;
use super::limits::{ClientSlot, Slot};
use super::role_lookup::RoleLookup;
use super::roles::Role;
use super::{
    Acceptor, LoginOutcome, Operator, Refusal, first_connection, host_rules, permission,
    revocation, tls, wrong_password,
};
use crate::config::{CONSOLE_DATABASE, Endpoint, PoolMode};
use crate::metrics::RefusalReason;
use crate::servers::account::Account;
use crate::servers::baseline::Baseline;
use crate::servers::session_entry::{Client, SessionEntry, draining};
use crate::session::startup_settings::{self, StartupSettings};
use crate::session::{Greeting, Session};
use crate::wire::messages::{Failure, HEADER_BYTES, error_field};
use crate::wire::socket::Socket;

/// If a client takes longer than this to authenticate, its role is looked up again.
const LOOKUP_AGE_MAX: Duration = Duration::from_secs(1);

/// A client that has sent its startup packet.
pub(super) struct PendingClient {
    acceptor: Rc<Acceptor>,
    endpoint: Endpoint,
    client: Socket,
    /// The certificate that was presented to the client.
    shown: Option<Arc<LoadedCertificate>>,
    from: Option<SocketAddr>,
    /// The cause of a refusal, for the log only.
    detail: Option<String>,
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
    /// A client of the admin console.
    Operator {
        user: String,
        may_change: bool,
        slot: Slot,
    },
}

/// A client, and the effect of its startup packet.
struct NewClient {
    account: Rc<Account>,
    baseline: Rc<Baseline>,
    greeting: Greeting,
    settings: StartupSettings,
    slot: ClientSlot,
}

impl PendingClient {
    pub(super) fn new(
        acceptor: Rc<Acceptor>,
        endpoint: Endpoint,
        (client, shown): tls::NegotiatedSocket,
        from: Option<SocketAddr>,
    ) -> Self {
        Self { acceptor, endpoint, client, shown, from, detail: None }
    }

    /// Starts the client's session, or sends it an error.
    pub(super) async fn welcome(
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
    pub(super) async fn refuse(
        self,
        startup: &StartupPacket,
        refusal: Refusal,
        farewell: Duration,
    ) {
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

    /// Logs the client in. The wait for a new database's contents has its own timeout, and does not count toward
    /// `time_limit`.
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
        let settings = self.own_settings(startup, role);
        startup_settings::check(&settings, self.endpoint)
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
        let has_own_backend = match account.pooling.get().mode {
            PoolMode::Auto => !worker.routes.cluster.is_distributed(database),
            PoolMode::Session => true,
            PoolMode::Transaction | PoolMode::Statement => false,
        };
        if account.is_held()
            && (has_own_backend
                || role.has_login_trigger
                || account.baseline(&parameters).is_none())
        {
            permission::wait_for_resume(&worker, &account).await?;
        }
        // A local role was looked up only on this node, so the lookup does not show whether its settings have changed.
        let cluster = &worker.routes.cluster;
        let may_be_outdated = role.is_local
            && !account.is_held()
            && cluster.state.borrow().primary != Some(cluster.own);
        let wish = first_connection::ConnectionRequest {
            endpoint: self.endpoint,
            policy: self.policy(startup, role),
            has_own_backend,
            startup_settings: &settings,
            known: !may_be_outdated
                && lookup.roles().all(|role| role.may_login && role.may_connect),
            replicates: startup.replicates(),
            has_login_trigger: role.has_login_trigger,
        };
        let (baseline, greeting) =
            first_connection::find(&worker.routes, &account, &parameters, wish).await?;
        // These checks come last, so that the client normally receives the server's own error.
        permission::check_privileges(startup, role)?;
        revocation::check_current(&account, &lookup)?;
        let client = NewClient { account, baseline, greeting, settings, slot };
        Ok(AdmittedClient::Client(Box::new(client)))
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
                // The server of a drained node is expected to return.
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

    /// Waits until this node has the contents of a new database, whose connection limit is 0 until then. Returns
    /// whether the client waited.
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

    /// Takes one of the `clients_max` slots.
    pub(super) fn slot(&self) -> Result<Slot, Refusal> {
        let worker = &self.acceptor.worker;
        if worker.routes.cluster.draining.is_cancelled() {
            return Err(Refusal::new(RefusalReason::Draining, &draining()));
        }
        let capacity = Capacity::of(&worker.config());
        self.acceptor.admission.clients.take(capacity.clients).ok_or_else(|| {
            Refusal::new(RefusalReason::TooManyClients, &capacity.exceeded(&worker.config()))
        })
    }

    /// Rejects the agent's superuser, which may connect only locally and not through the router, as in pg_hba.conf.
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
                let NewClient { account, baseline, greeting, settings, slot } = *client;
                let mut session =
                    Session::new(worker, self.client, account, baseline, entry, greeting);
                session.begin_with(settings);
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

fn timed_out(limit: Duration) -> Refusal {
    let message = format!("could not complete the login within {} ms", limit.as_millis());
    let hint = "Try again shortly. If this persists, run `synapsedb status`, or raise router.startup_timeout_ms.";
    Refusal::new(RefusalReason::Slow, &Failure::new("57P03", message, hint))
}
