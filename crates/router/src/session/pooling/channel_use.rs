//! Decides which requests of a listening client must run on a connection that has its channels (see `listen`).
//!
//! The channels can move only before a request, so a request that has not arrived completely always needs them.

use synapsedb_pg::sql::effects::Effect;
use synapsedb_pg::sql::traits::Flags;

use crate::session::context::SessionContext;
use crate::session::effects::SessionEffects;
use crate::session::statements::SessionStatements;
use crate::session::upstream::Planner;
use crate::wire::messages::{HEADER_BYTES, header, second_text};

/// Examines the unprocessed input of a session.
pub(crate) struct ChannelUse<'a> {
    pub(crate) context: &'a SessionContext,
    pub(crate) statements: &'a SessionStatements,
    pub(crate) effects: &'a SessionEffects,
}

impl ChannelUse<'_> {
    /// Whether the first request of `input` needs the client's channels on its new connection.
    pub(crate) fn must_take_channels(&self, input: &[u8]) -> bool {
        let Some(subscriber) = self.context.entry.subscriber.get() else { return false };
        subscriber.passed.set(false);
        subscriber.is_shared() && !self.context.keeps_server() && self.is_needed_by_request(input)
    }

    fn is_needed_by_request(&self, mut input: &[u8]) -> bool {
        let mut is_batch = false;
        while let Ok(Some((tag, length))) = header(input) {
            let Some((message, rest)) = input.split_at_checked(HEADER_BYTES + length) else {
                return is_batch || !matches!(tag, b'd' | b'f');
            };
            if self.is_needed_by_message(tag, &message[HEADER_BYTES..]) {
                return true;
            }
            is_batch |= matches!(tag, b'P' | b'B' | b'D' | b'E' | b'C' | b'H');
            if tag == b'S' || !is_batch {
                return false;
            }
            input = rest;
        }
        !input.is_empty() || is_batch
    }

    fn is_needed_by_message(&self, tag: u8, body: &[u8]) -> bool {
        let worker = &self.context.worker;
        let with_traits = |text| (text, worker.traits(text));
        let statement = match tag {
            b'Q' | b'P' if body.len() > worker.query_bytes_max() => return true,
            b'Q' => Some(with_traits(body.strip_suffix(b"\0").unwrap_or(body))),
            b'P' => second_text(body).map(with_traits),
            b'B' => second_text(body).and_then(|name| self.statements.prepared_text(name)),
            _ => None,
        };
        statement.is_some_and(|(text, traits)| {
            traits.has(Flags::BEGIN.with(Flags::CHANNELS)) || {
                let found = self.effects.examine(worker, self.statements, text, traits);
                found.is_stale || found.effects.has(&[Effect::UsesChannels, Effect::Unknown])
            }
        })
    }
}

impl Planner<'_, '_> {
    /// Whether the current message must wait for a new transaction on a connection that has the client's channels.
    pub(crate) fn waits_for_channels(&self) -> bool {
        let Some(subscriber) = self.context.entry.subscriber.get() else { return false };
        let (context, statements, effects) =
            (self.context, &*self.statements, &self.settings.effects);
        // A request that has started must not be held up.
        subscriber.is_shared()
            && !subscriber.passed.get()
            && self.client.is_between_requests(self.server)
            && self.is_busy()
            && ChannelUse { context, statements, effects }.is_needed_by_request(self.message.input)
    }
}
