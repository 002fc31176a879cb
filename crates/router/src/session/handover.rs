//! Hands a session over to the node's next agent process between two transactions.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use serde::{Deserialize, Serialize};
use synapsedb_core::ids::NodeId;
use synapsedb_pg::scram::Keys;
use synapsedb_pg::sql::statement::OwnSetting;

use super::parameters::ReportedParameters;
use super::router_settings::facts;
use super::statements::{self, StatementInfo};
use super::worker::Worker;
use super::{Greeting, Session, pid, startup_settings};
use crate::route::token;
use crate::servers::baseline::{Baseline, Parameters};
use crate::servers::sequence_state::Values;
use crate::servers::session_entry::{Client, SessionEntry};
use crate::servers::settings::Settings;
use crate::wire::handover::Ticket;
use crate::wire::socket::Socket;

/// The state of a session that has no server connection. Part of a [`Ticket`].
#[derive(Serialize, Deserialize)]
pub(crate) struct HandoverState {
    pub(crate) client: Client,
    secret: [u8; 4],
    keys: [[u8; 32]; 2],
    parameters: Parameters,
    /// What its startup packet has come to.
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
    /// Names, and what stood behind them in their Parse messages.
    prepared: Vec<(Vec<u8>, Vec<u8>)>,
    unnamed: Vec<u8>,
    unread: Vec<u8>,
    #[serde(default)]
    sequence_values: Values,
    #[serde(default)]
    role_oid: Option<u32>,
}

impl Session {
    /// Whether it is to go now; it has no server connection.
    pub(super) fn must_hand_over(&self) -> bool {
        self.entry.is_moving.get()
            && self.entry.can_move()
            && self.unsent.is_empty()
            && self.responder.is_clear()
            && !self.inbox.is_discarding()
    }

    /// Leaves it for the next agent.
    pub(super) fn hand_over(self: Box<Self>) -> Result<()> {
        let client = Arc::clone(&self.entry.client);
        let named = |(setting, value): (OwnSetting, String)| (setting.name().to_owned(), value);
        let own = [
            (OwnSetting::Consistency, self.reading.consistency.name().to_owned()),
            (OwnSetting::Token, token::to_text(&self.reading.token)),
            (OwnSetting::ReportToken, self.token_report.is_enabled().to_string()),
        ];
        let route = self.hint().map(|hint| (OwnSetting::Route, hint.to_string()));
        let packed = HandoverState {
            client: Client::clone(&client),
            secret: self.entry.secret,
            keys: self.account.keys().context("the role has not authenticated")?.to_bytes(),
            parameters: self.baseline.parameters.clone(),
            first_settings: Settings::clone(&self.baseline.settings),
            first_reported: Settings::clone(&self.baseline.reported),
            first_own: self.startup_settings.iter().cloned().map(named).collect(),
            settings: Settings::clone(&self.wanted),
            reported: self.reported.values().clone(),
            own: own.into_iter().chain(route).map(named).collect(),
            custom: self.custom.into_names(),
            home: self.reading.home,
            roams: self.reading.roams,
            prepared: self
                .prepared
                .iter()
                .map(|(name, known)| (name.to_vec(), known.said.to_vec()))
                .collect(),
            unnamed: self.unnamed.body().to_vec(),
            unread: self.inbox.to_vec(),
            sequence_values: self.sequences.saved,
            role_oid: self.account.role_oid.get(),
        };
        let worker = pid::owner(client.pid).map_or(0, |owner| owner.worker);
        let ticket = Ticket {
            endpoint: client.endpoint,
            worker,
            session: Some(serde_json::to_value(packed)?),
        };
        Ok(self.worker.routes.cluster.handover.leave_session(ticket, self.io)?)
    }

    /// Goes on with what the former agent has left.
    pub(crate) fn move_in(worker: Rc<Worker>, io: Socket, mut packed: HandoverState) -> Box<Self> {
        let servers = Rc::clone(&worker.servers);
        let account = servers.account(&packed.client.user, &packed.client.database);
        if account.keys().is_none() {
            account.proved(Keys::from_bytes(packed.keys));
            account.role_oid.set(packed.role_oid);
        }
        let baseline = Rc::new(Baseline {
            parameters: packed.parameters,
            settings: servers.settings.intern(packed.first_settings),
            reported: servers.settings.intern(packed.first_reported),
            notices: Vec::new(),
            dedicated: None,
        });
        if worker.sessions.borrow().contains_key(&packed.client.pid) {
            // A client of this agent was quicker. This one cannot cancel its statements any more.
            packed.client.pid = worker.next_pid();
        }
        let entry = Rc::new(SessionEntry::new(packed.client, packed.secret));
        worker.sessions.borrow_mut().insert(entry.client.pid, Rc::clone(&entry));
        servers.metrics.opened(entry.client.endpoint);
        let mut session =
            Box::new(Self::new(worker, io, account, baseline, entry, Greeting::default()));
        session.greeting = None;
        session.begin_with(startup_settings::take(&mut packed.own));
        session.startup_settings = startup_settings::take(&mut packed.first_own);
        session.wanted = servers.settings.intern(packed.settings);
        session.reported = ReportedParameters::new(servers.settings.intern(packed.reported));
        session.parse_state.set_settings(&session.worker.statements, &session.wanted);
        session.sequences.saved = packed.sequence_values;
        session.custom.set_names(packed.custom);
        (session.reading.home, session.reading.roams) = (packed.home, packed.roams);
        for (name, body) in &packed.prepared {
            let statement = session
                .parse_state
                .statement(&session.worker.statements, body, || facts(statements::text(body)));
            session.prepared.change(name, Some(statement), 0);
            session.prepared.done();
        }
        session.prepared.settle();
        let StatementInfo { traits, own, .. } = facts(statements::text(&packed.unnamed));
        session.unnamed.parse(&packed.unnamed, || traits);
        session.unnamed.is_own(own, None);
        session.inbox.push(&packed.unread);
        session
    }
}
