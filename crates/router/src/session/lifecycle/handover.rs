//! Hands a session over to the node's next agent process between two transactions.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use serde::{Deserialize, Serialize};
use synapsedb_core::ids::NodeId;
use synapsedb_pg::scram::Keys;
use synapsedb_pg::sql::statement::OwnSetting;

use super::{Greeting, Phase, Session};
use crate::route::token;
use crate::servers::baseline::{Baseline, Packet, Parameters, SESSION_POOLING};
use crate::servers::placeholders;
use crate::servers::sequence_state::Values;
use crate::servers::session_entry::{Client, SessionEntry};
use crate::servers::settings::Settings;
use crate::session::backend::proof::Premises;
use crate::session::routing::router_settings::facts;
use crate::session::routing::startup_settings;
use crate::session::settings::parameters::ReportedParameters;
use crate::session::statements::handover::StatementOrigin;
use crate::session::statements::shared::StatementInfo;
use crate::session::worker::Worker;
use crate::session::{pid, statements};
use crate::wire::handover::Ticket;
use crate::wire::socket::Socket;

/// The state of a session between two transactions. Part of a [`Ticket`].
#[derive(Serialize, Deserialize)]
pub(crate) struct HandoverState {
    pub(crate) client: Client,
    secret: [u8; 4],
    keys: [[u8; 32]; 2],
    parameters: Parameters,
    /// The settings that resulted from its startup packet.
    first_settings: Settings,
    first_reported: Settings,
    /// The router's own settings in its startup packet.
    first_own: Parameters,
    settings: Settings,
    reported: Settings,
    own: Parameters,
    custom: BTreeSet<String>,
    home: Option<NodeId>,
    roams: bool,
    /// The name and the rest of the Parse body of each statement.
    prepared: Vec<(Vec<u8>, Vec<u8>)>,
    unnamed: Vec<u8>,
    unread: Vec<u8>,
    #[serde(default)]
    sequence_values: Values,
    #[serde(default)]
    role_oid: Option<u32>,
    #[serde(default)]
    statement_timeout_ms: u64,
    #[serde(default)]
    initial: Settings,
    #[serde(default)]
    defaults: Option<Settings>,
    #[serde(default)]
    statement_origins: Vec<StatementOrigin>,
    #[serde(default)]
    placeholders: Option<BTreeSet<String>>,
    /// Absent for a pooled session.
    #[serde(default)]
    backend: Option<BackendState>,
}

/// What a session that had its own backend needs for a new one.
#[derive(Serialize, Deserialize)]
struct BackendState {
    /// The BackendKeyData body that the client has.
    key: Vec<u8>,
    stays_on_primary: bool,
    premises: Premises,
}

impl HandoverState {
    /// An earlier release reports only the parameters that the session has set beyond a transaction.
    fn take_placeholders(&mut self) -> BTreeSet<String> {
        let is_new = |name: &&String| {
            placeholders::is_custom(name) && !self.first_settings.contains_key(*name)
        };
        self.placeholders
            .take()
            .unwrap_or_else(|| self.settings.keys().filter(is_new).cloned().collect())
    }
}

impl Session {
    /// Whether the session, which has no transaction, must be handed over now.
    pub(super) fn must_hand_over(&self) -> bool {
        self.context.entry.is_moving.get()
            && self.context.entry.can_move()
            && !self.settings.effects.is_deferred()
            && self.client.unsent.is_empty()
            && self.client.responder.is_clear()
            && !self.client.inbox.is_discarding()
    }

    /// Hands the session over to the next agent.
    pub(super) fn hand_over(self: Box<Self>) -> Result<()> {
        let client = Arc::clone(&self.context.entry.client);
        let named = |(setting, value): (OwnSetting, String)| (setting.name().to_owned(), value);
        let own = [
            (OwnSetting::Consistency, self.routing.reading.consistency.name().to_owned()),
            (OwnSetting::Token, token::to_text(&self.routing.reading.token)),
            (OwnSetting::ReportToken, self.routing.reports_token().to_string()),
        ];
        let route = self.split.hint().map(|hint| (OwnSetting::Route, hint.to_string()));
        let backend = self.context.entry.backend_key.get().map(|key| BackendState {
            key: key.to_vec(),
            stays_on_primary: self.backend.stays_on_primary,
            premises: self.settings.proof.premises.clone(),
        });
        let packed = HandoverState {
            backend,
            client: Client::clone(&client),
            secret: self.context.entry.secret,
            keys: self.context.account.keys().context("the role has not authenticated")?.to_bytes(),
            parameters: self.context.baseline.parameters.clone(),
            statement_timeout_ms: self.context.baseline.statement_timeout_ms,
            initial: Settings::clone(&self.context.baseline.initial),
            defaults: self.context.baseline.defaults.as_deref().cloned(),
            statement_origins: self.statements.origins(&self.context),
            first_settings: Settings::clone(&self.context.baseline.settings),
            first_reported: Settings::clone(&self.context.baseline.reported),
            first_own: self.routing.startup_settings.iter().cloned().map(named).collect(),
            settings: Settings::clone(self.settings.wanted()),
            reported: self.settings.reported.values().clone(),
            own: own.into_iter().chain(route).map(named).collect(),
            placeholders: Some(BTreeSet::clone(&self.settings.placeholders.names)),
            custom: self.settings.custom.names,
            home: self.routing.reading.home,
            roams: self.routing.reading.roams,
            prepared: self
                .statements
                .named
                .iter()
                .map(|(name, known)| (name.to_vec(), known.said.to_vec()))
                .collect(),
            unnamed: self.statements.unnamed.body().to_vec(),
            unread: self.client.inbox.to_vec(),
            sequence_values: self.sequences.saved,
            role_oid: self.context.account.role_oid.get(),
        };
        let worker = pid::owner(client.pid).map_or(0, |owner| owner.worker);
        let ticket = Ticket {
            endpoint: client.endpoint,
            worker,
            session: Some(serde_json::to_value(packed)?),
        };
        Ok(self.context.cluster().handover.leave_session(ticket, self.client.into_socket())?)
    }

    /// Resumes a session that the former agent has handed over.
    pub(crate) fn move_in(worker: Rc<Worker>, io: Socket, mut packed: HandoverState) -> Box<Self> {
        let servers = Rc::clone(&worker.servers);
        let account = servers.account(&packed.client.user, &packed.client.database);
        if account.keys().is_none() {
            account.proved(Keys::from_bytes(packed.keys));
            account.role_oid.set(packed.role_oid);
        }
        let placeholders = packed.take_placeholders();
        account.has_placeholders.update(|it| it || !placeholders.is_empty());
        let baseline = Rc::new(Baseline {
            packet: Packet::new(&packed.parameters, &servers.settings),
            statement_timeout_ms: packed.statement_timeout_ms,
            parameters: packed.parameters,
            settings: servers.settings.intern(packed.first_settings),
            initial: servers.settings.intern(packed.initial),
            defaults: packed.defaults.map(|defaults| servers.settings.intern(defaults)),
            reported: servers.settings.intern(packed.first_reported),
            notices: Vec::new(),
            dedicated: packed.backend.as_ref().map(|_| SESSION_POOLING),
        });
        if worker.sessions.borrow().contains_key(&packed.client.pid) {
            // A client of this agent already has the ID, so this client can no longer cancel its statements.
            packed.client.pid = worker.next_pid();
        }
        let entry = Rc::new(SessionEntry::new(packed.client, packed.secret));
        worker.sessions.borrow_mut().insert(entry.client.pid, Rc::clone(&entry));
        servers.metrics.opened(entry.client.endpoint);
        let mut session =
            Box::new(Self::new(worker, io, account, baseline, entry, Greeting::default()));
        session.phase = Phase::Serving;
        session.begin_with(startup_settings::take(&mut packed.own));
        session.routing.startup_settings = startup_settings::take(&mut packed.first_own);
        session.settings.set_wanted(&session.context.worker, packed.settings);
        session.settings.reported =
            ReportedParameters::new(servers.settings.intern(packed.reported));
        session.split.follow_intent(&session.context, &session.settings);
        if let Some(BackendState { key, stays_on_primary, premises }) = packed.backend {
            session.context.entry.backend_key.get_or_init(|| key.into());
            (session.backend.stays_on_primary, session.settings.proof.premises) =
                (stays_on_primary, premises);
        }
        session.sequences.saved = packed.sequence_values;
        session.settings.custom.names = packed.custom;
        session.settings.placeholders.names = Rc::new(placeholders);
        (session.routing.reading.home, session.routing.reading.roams) = (packed.home, packed.roams);
        for (name, body) in &packed.prepared {
            let (shared, facts) =
                (&session.context.worker.statements, || facts(statements::text(body)));
            let statement = match session.context.has_own_backend() {
                true => shared.of_one(body, facts()),
                false => session.settings.parse_state.statement(shared, None, body, facts),
            };
            session.statements.named.change(name, Some(statement), 0);
            session.statements.named.done();
        }
        session.statements.named.settle();
        for origin in packed.statement_origins {
            session.statements.restore_origin(&session.context, origin);
        }
        let StatementInfo { traits, own, .. } = facts(statements::text(&packed.unnamed));
        session.statements.unnamed.parse(&packed.unnamed, || traits);
        session.statements.unnamed.is_own(own, None);
        session.client.inbox.push(&packed.unread);
        session
    }
}
