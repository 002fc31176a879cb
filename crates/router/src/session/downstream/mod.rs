//! Forwards a server's messages to the client, hides the responses to the router's own messages, and tracks the session
//! state. Performs no I/O.
//!
//! This file divides the input into messages. Most pass by their length, and `examined` handles the others. Pooling and
//! sharding take part through the trait [`Module`].

mod errors;
mod examined;
mod hidden;
mod ready;

use bytes::{BufMut as _, Bytes};
use synapsedb_pg::wire::backend;

use super::backend::type_oids::{self, PARAMETER_DESCRIPTION, ROW_DESCRIPTION};
use super::client::ClientStream;
use super::commit::CommitState;
use super::completion::Completion;
use super::context::SessionContext;
use super::modules::Module;
use super::moves::MoveState;
use super::pooling::sequence_values::SequenceValues;
use super::routing::Routing;
use super::settings::ClientSettings;
use super::shards::ShardState;
use super::split::SplitRouting;
use super::statements::{SessionStatements, description};
use crate::servers::connection::Connection;
use crate::wire::messages::{self, Failure, HEADER_BYTES};
use crate::wire::splice::Splice;
use examined::is_examined;

/// Longer messages are forwarded without being examined.
const EXAMINED_BYTES_MAX: usize = 64 * 1024;

/// The result of processing server input.
pub(crate) struct Output<'a> {
    /// The bytes for the client.
    pub(super) onward: &'a [u8],
    /// The number of bytes consumed; the rest is an incomplete message.
    pub(super) used: usize,
    /// The next message must not reach the client, whose session ends with this error.
    pub(super) refusal: Option<Failure>,
}

/// A server has sent a message whose length field is too small.
#[derive(Debug, thiserror::Error)]
#[error("invalid message length {0}")]
pub(crate) struct InvalidLength(usize);

/// The action to take on a server message.
pub(crate) enum Action {
    Pass,
    Drop,
    Replace(Bytes),
}

/// Processes server input, and reports each event to the parts of the session that it concerns.
pub(crate) struct ResponseForwarder<'s> {
    pub(super) context: &'s SessionContext,
    pub(super) client: &'s mut ClientStream,
    pub(super) settings: &'s mut ClientSettings,
    pub(super) statements: &'s mut SessionStatements,
    pub(super) routing: &'s mut Routing,
    pub(super) split: &'s mut SplitRouting,
    pub(super) moves: &'s mut MoveState,
    pub(super) commit: &'s mut CommitState,
    pub(super) completion: &'s mut Completion,
    pub(super) is_ending: bool,
    pub(super) modules: [&'static dyn Module; 2],
    // The state of the modules.
    pub(super) sequences: &'s mut SequenceValues,
    pub(super) shards: &'s mut ShardState,
}

impl ResponseForwarder<'_> {
    /// Processes the next chunk of server input.
    ///
    /// # Errors
    /// The server has violated the protocol.
    pub(super) fn take<'a>(
        &mut self,
        server: &mut Connection,
        data: &'a [u8],
        out: &'a mut Vec<u8>,
    ) -> Result<Output<'a>, InvalidLength> {
        let mut splice = Splice::new(data, out);
        let (mut at, mut refusal) = (0, None);
        while at < data.len() {
            let passing = server.passing.min(data.len() - at);
            if passing > 0 {
                if self.commit.warnings.drops(backend::DATA_ROW) {
                    splice.drop(at, at + passing);
                }
                server.passing -= passing;
                at += passing;
                continue;
            }
            let Some(&[tag, a, b, c, d]) = data[at..].first_chunk() else { break };
            let length = u32::from_be_bytes([a, b, c, d]) as usize;
            let whole = (length >= 4).then_some(length + 1).ok_or(InvalidLength(length))?;
            let first = data.get(at + HEADER_BYTES).copied();
            if let Some(withheld) = self.commit.wrapper.releases(tag, first) {
                splice.output_at(at).append(withheld);
            }
            let is_dropped = self.commit.warnings.drops(tag);
            let is_own = server.expected.is_marking()
                || server.expected.is_prelude()
                || self.commit.wrapper.is_ending();
            let is_awaited = server.expected.describing().is_some()
                || self.modules.iter().any(|module| module.awaits_message(self, server, is_own));
            let has_types = matches!(tag, ROW_DESCRIPTION | PARAMETER_DESCRIPTION);
            if has_types && !is_awaited && !is_own && self.context.has_own_backend() {
                let Some(body) = data.get(at + HEADER_BYTES..at + whole) else { break };
                refusal = self.admit_types(server, tag, body).err();
                if refusal.is_some() {
                    break;
                }
                self.pass_description(&mut splice, at, (tag, body), is_dropped);
                at += whole;
                continue;
            }
            if !is_awaited && (whole > EXAMINED_BYTES_MAX || !is_examined(tag) && !is_own) {
                let here = whole.min(data.len() - at);
                if is_dropped {
                    splice.drop(at, at + here);
                } else if tag == backend::ERROR_RESPONSE {
                    self.error(server, &[]);
                }
                self.commit.requests.note_response(tag);
                at += here;
                server.passing = whole - here;
                continue;
            }
            let Some(message) = data.get(at..at + whole) else { break };
            if self.awaits_confirmation(server, tag, &message[HEADER_BYTES..]) {
                break;
            }
            if tag == backend::READY_FOR_QUERY {
                self.precede_ready(&mut splice, at);
            }
            let action = self.respond(server, tag, &message[HEADER_BYTES..], is_dropped);
            self.carry_out(action, &mut splice, at, message);
            at += whole;
        }
        Ok(Output { onward: splice.finish(at), used: at, refusal })
    }

    /// Applies an action to the message at `at`.
    fn carry_out(&mut self, action: Action, splice: &mut Splice<'_>, at: usize, message: &[u8]) {
        let end = at + message.len();
        match (action, self.commit.wrapper.withholds(message[0])) {
            (Action::Pass, None) => {}
            (Action::Drop, _) => splice.drop(at, end),
            (Action::Pass, Some(withheld)) => {
                splice.drop(at, end);
                withheld.put_slice(message);
            }
            (Action::Replace(other), withheld) => {
                splice.drop(at, end);
                withheld.unwrap_or(splice.output()).put_slice(&other);
            }
        }
    }

    /// Forwards the RowDescription or ParameterDescription at `at` from the session's own backend.
    fn pass_description(
        &mut self,
        splice: &mut Splice<'_>,
        at: usize,
        (tag, body): (u8, &[u8]),
        is_dropped: bool,
    ) {
        if is_dropped {
            splice.drop(at, at + HEADER_BYTES + body.len());
        } else if tag == ROW_DESCRIPTION && self.client.pacing.is_guess() {
            splice.drop(at, at + HEADER_BYTES + body.len());
            messages::put_message(splice.output(), tag, &[&type_oids::without_tables(body)]);
        }
        self.commit.requests.note_response(tag);
    }

    /// Checks the types in a description that the client is about to receive from its own backend.
    fn admit_types(&mut self, server: &Connection, tag: u8, body: &[u8]) -> Result<(), Failure> {
        if !type_oids::are_described(tag, body) {
            return Ok(());
        }
        let data = || description::data_identity(self.context, server).unwrap_or_default();
        type_oids::admit(self.context, self.client, &mut self.settings.proof, data)
    }

    /// Sends the client whole messages as if the server had sent them.
    pub(super) fn inject(&mut self, server: &mut Connection, messages: &[u8]) {
        let mut out = Vec::new();
        if let Ok(taken) = self.take(server, messages, &mut out) {
            self.client.unsent.extend_from_slice(taken.onward);
            if self.commit.warnings.abandon_confirmation() {
                self.inject(server, &messages[taken.used..]);
            }
        }
    }
}
