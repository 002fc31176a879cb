//! Inserts DISCARD PLANS once the settings differ from those under which another client has cached plans.
//!
//! The command takes a snapshot, so it cannot simply accompany every SET.

use bytes::BufMut as _;
use synapsedb_pg::sql::traits::Flags;
use synapsedb_pg::sql::{commits, schema_lock, session_scope};

use super::leftover;
use crate::session::upstream::{Plan, Planner};

pub(crate) const DISCARD_PLANS: &str = "discard plans";

impl Planner<'_, '_> {
    /// A cached plan contains values that were computed under the settings of its first execution. Returns the
    /// offset of the first statement that could use such a plan of another client.
    fn first_use_of_inherited_plans(&self, text: &[u8], traits: Flags) -> Option<usize> {
        let (usage, statement) = (&self.server.usage, self.settings.effects.current());
        let is_affected = usage.has_inherited_plans
            && (usage.has_changed_settings || leftover::affects_plans(traits, statement))
            && usage.discarding_request != Some(self.server.expected.request())
            && !self.commit.wrapper.is_ending();
        // Deferred triggers can be the only code that runs after a SET.
        let before_triggers = self.statements.preamble.may_have_triggers
            && leftover::affects_plans(traits, statement);
        is_affected
            .then(|| session_scope::first_use_of_plans(text).or(before_triggers.then_some(0)))?
    }

    /// Whether a separate DISCARD PLANS must precede a statement.
    pub(crate) fn discards_plans(&self, text: &[u8], traits: Flags) -> bool {
        !self.statements.preamble.is_inline
            && self.first_use_of_inherited_plans(text, traits).is_some()
    }

    /// Records whether deferred triggers with inherited plans can be pending after a statement.
    pub(crate) fn note_deferred_triggers(&mut self, text: &[u8], traits: Flags) {
        let writes = || {
            traits.has(Flags::WRITES.with(Flags::CALLS))
                && (!traits.has(Flags::UTILITY)
                    || session_scope::first_use_of_plans(text).is_some())
        };
        let pending = &mut self.statements.preamble.may_have_triggers;
        *pending = self.server.usage.has_inherited_plans
            && !traits.has(Flags::END)
            && (*pending || writes());
    }

    /// Discards inherited plans before a message that is too long to be examined. Returns false if it must wait.
    pub(crate) fn discard_before_unexamined(&mut self, head: &[u8]) -> bool {
        if !self.server.usage.has_inherited_plans {
            return true;
        }
        if self.message.tag == b'P' || self.client.inbox.is_batch_open() {
            self.run_once(DISCARD_PLANS);
        } else if self.is_busy() {
            return false;
        } else if !self.discards_inside_unexamined(head) {
            self.prelude(DISCARD_PLANS);
        }
        true
    }

    /// Whether DISCARD PLANS must go inside a Query that is too long to be examined, because nothing may precede the
    /// Query's first statements.
    pub(crate) fn discards_inside_unexamined(&self, head: &[u8]) -> bool {
        self.server.usage.has_inherited_plans
            && !self.client.inbox.is_batch_open()
            && (self.server.status == b'E' || self.server.status == b'T' && precedes_snapshot(head))
    }

    /// Inserts DISCARD PLANS into the received part of the current Query, if there is a place for it.
    pub(crate) fn discard_inside_unexamined(&mut self, head: &[u8]) -> Option<Plan> {
        let length = self.message.length;
        let last = || {
            let last = commits::full_texts(head).skip(1).last().filter(|it| !precedes_snapshot(it));
            last.filter(|_| head.len() < length).map(|it| it.as_ptr().addr() - head.as_ptr().addr())
        };
        let at = session_scope::first_use_of_plans(head).or_else(last)?;
        if head[..at].contains(&b'\\') && self.settings.reads_differently(Flags::BACKSLASH) {
            // The position may be inside a string.
            return None;
        }
        self.statements.preamble.is_inline = true;
        let out = &mut self.inserted;
        out.put_u8(b'Q');
        out.put_u32((4 + length + DISCARD_PLANS.len() + 1) as u32);
        out.extend([&head[..at], DISCARD_PLANS.as_bytes(), b";"].concat());
        Some(Plan::Replace(at))
    }

    /// Inserts DISCARD PLANS inside a query string if nothing may precede its first statements.
    pub(crate) fn with_inline_discard(&mut self, text: &[u8], traits: Flags) -> Option<Vec<u8>> {
        let at = self.first_use_of_inherited_plans(text, traits).filter(|at| *at > 0)?;
        let (setup, rest) = text.split_at(at);
        let must_be_first = self.server.status == b'E' || precedes_snapshot(setup);
        (must_be_first && !self.is_busy()).then(|| {
            self.statements.preamble.is_inline = true;
            [setup, DISCARD_PLANS.as_bytes(), b";", rest].concat()
        })
    }
}

/// Whether SQL has a command before which its transaction must not take a snapshot.
fn precedes_snapshot(text: &[u8]) -> bool {
    schema_lock::sets_characteristics(text) || session_scope::has_lock_command(text)
}
