//! Tracks which nodes a session may read from, and implements the settings with which a client controls routing.

pub(super) mod prepared_transaction;
pub(super) mod router_settings;
pub(crate) mod startup_settings;
mod token_report;

use std::cell::Cell;
use std::rc::Rc;

use synapsedb_core::ids::NodeId;

use super::client::input_buffer::InputBuffer;
use super::context::SessionContext;
use super::shards::ShardState;
use crate::config::Endpoint;
use crate::route::connect::{Requester, reach};
use crate::route::token::ReadState;
use crate::servers::connection::{self, Connection};
use crate::servers::pool::CheckoutError;
use crate::wire::messages::Failure;
use startup_settings::StartupSettings;

/// A session's consistency requirements.
#[derive(Default)]
pub(crate) struct Routing {
    pub(super) reading: ReadState,
    /// The session count of the session's home node.
    home: Option<Rc<Cell<u64>>>,
    /// The current or next transaction may begin on the current connection.
    cleared: bool,
    /// The current transaction is a read that must see every acknowledged commit.
    pub(super) is_fresh: bool,
    /// That transaction has sent a request, so the node must be checked again before the next one.
    pub(super) must_refresh: bool,
    /// The read that must run again on the primary has been canceled on its replica.
    pub(super) is_rerun_canceled: bool,
    /// A write was acknowledged whose LSN is not known yet.
    has_written: bool,
    /// The value of `synapsedb.report_token`.
    reports_token: bool,
    has_own_consistency: bool,
    /// The router's own settings in the startup packet, which RESET restores.
    pub(super) startup_settings: StartupSettings,
}

impl Routing {
    pub(super) fn new(context: &SessionContext) -> Self {
        let reading = ReadState {
            consistency: context.worker.config().consistency,
            database: context.account.database.clone(),
            has_backend: context.has_own_backend(),
            ..ReadState::default()
        };
        Self { reading, ..Self::default() }
    }

    /// Whether the client has chosen `synapsedb.consistency`, which replaces the wait for all shard owners.
    pub(super) fn has_own_consistency(&self) -> bool {
        self.has_own_consistency
    }

    /// Removes the session from the count of its home node.
    pub(super) fn release_home(&mut self) {
        if let Some(home) = self.home.take() {
            home.set(home.get().saturating_sub(1));
        }
    }

    /// Clears the session's last node if the next transaction will wait for all owners anyway.
    pub(super) fn leave_home(&mut self, context: &SessionContext, shards: &ShardState) {
        if shards.is_distributed()
            && !self.has_own_consistency
            && context.entry.client.endpoint == Endpoint::Write
        {
            self.reading.home = None;
        }
    }

    /// Opens a dedicated connection to node `only`, or else the primary, once the node has the data the session has
    /// seen.
    pub(super) async fn connect_dedicated(
        &self,
        context: &SessionContext,
        current: NodeId,
        only: Option<NodeId>,
    ) -> Result<Box<Connection>, Failure> {
        let routes = &context.worker.routes;
        let endpoint = if only.is_some() { Endpoint::Read } else { Endpoint::Write };
        let reading = ReadState { home: Some(current), only, ..self.reading.clone() };
        let timeout = (Requester::Session, context.worker.config().node_wait(endpoint));
        let opened = reach(routes, endpoint, &reading, timeout, async |address| {
            let parameters = &context.baseline.parameters;
            let opened =
                connection::open_for(&context.account, &address, parameters, &routes.servers);
            opened.await.map_err(CheckoutError::Connect)
        });
        let mut server = opened.await.map_err(|why| why.failure(endpoint))?.server;
        server.reported_first = Rc::clone(&server.reported);
        Ok(Box::new(server))
    }

    /// Keeps the session on this node from now on. The node has all changes that the session must see.
    pub(super) fn stay_at(&mut self, context: &SessionContext, node: NodeId) {
        // A request that is exempt from the consistency check does not exempt later requests.
        self.cleared = !std::mem::take(&mut self.reading.excused);
        if !self.cleared {
            return;
        }
        (self.reading.settled, self.reading.leaves) = (true, false);
        self.reading.roams = context.roams();
        if self.reading.home.replace(node) == Some(node) {
            return;
        }
        let homed = context.worker.routes.homed(node);
        homed.set(homed.get() + 1);
        self.release_home();
        self.home = Some(homed);
    }

    /// Whether the next request must wait for earlier responses and for the node to catch up.
    pub(super) fn must_catch_up(&self, inbox: &InputBuffer, server: &Connection) -> bool {
        (self.must_refresh || !self.cleared && self.reading.must_settle(server.node()))
            && !inbox.is_fresh()
            // A request that has started continues.
            && inbox.is_between_requests()
            && !server.expected.is_copying()
    }

    /// A request has ended with this transaction status.
    pub(super) fn responded(&mut self, status: u8) {
        self.must_refresh = self.is_fresh && status == b'T';
    }

    /// A transaction has ended, and another may follow on the same connection.
    pub(super) fn transaction_ended(&mut self) {
        self.cleared = false;
    }
}
