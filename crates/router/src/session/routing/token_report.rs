//! Reports the consistency token after each write to clients that request it. The token is sent as the ParameterStatus
//! `synapsedb.token` before the write's ReadyForQuery, which is withheld until the token is known.

use bytes::BytesMut;
use synapsedb_core::ids::NodeId;
use synapsedb_pg::sql::statement::OwnSetting;
use synapsedb_pg::wire::startup;

use super::Routing;
use crate::route::token;
use crate::servers::connection::Connection;
use crate::session::completion::ready::{Hold, ReadyGate};
use crate::session::context::SessionContext;

impl Routing {
    pub(crate) fn reports_token(&self) -> bool {
        self.reports_token
    }

    /// Records whether the transaction that has ended may have written.
    pub(crate) fn note_write(&mut self, has_written: bool) {
        self.has_written |= has_written;
    }

    /// The LSN of the last write is no longer needed.
    pub(crate) fn forget_write(&mut self) {
        self.has_written = false;
    }

    /// Advances the token to the node's current position, which includes the session's commit.
    pub(crate) async fn read_position(&mut self, server: &mut Connection) {
        let rows = server.ask(include_str!("position.sql")).await;
        let position = rows.ok().and_then(|rows| rows.first()?.first()?.clone());
        self.reading.has_written(server.node(), position.and_then(|text| text.parse().ok()));
        self.forget_write();
    }

    /// Reports the token if the client waits for it, and releases the ReadyForQuery.
    pub(crate) fn send_token(&self, ready: &mut ReadyGate, out: &mut Vec<u8>) {
        if self.reports_token && ready.waits_for(Hold::Token) {
            let (mut message, text) = (BytesMut::new(), token::to_text(&self.reading.token));
            startup::parameter_status(&mut message, OwnSetting::Token.name(), &text);
            out.extend_from_slice(&message);
        }
        ready.release(Hold::Token, out);
    }

    /// Handles the loss of the origin when the commit is visible on `node`: later reads must see that node's changes.
    pub(crate) fn continue_at(&mut self, context: &SessionContext, node: NodeId) {
        self.forget_write();
        self.stay_at(context, node);
        self.reading.has_written(node, None);
        self.reading.settled = false;
    }

    /// The server was lost, so the LSN of any write that it had acknowledged is now unknown.
    pub(crate) fn connection_closed(&mut self, context: &SessionContext, server: NodeId) {
        self.must_refresh = false;
        if std::mem::take(&mut self.has_written)
            && context.may_read_elsewhere()
            && self.reading.consistency.keeps_home()
        {
            self.reading.has_written(server, None);
        }
    }
}
