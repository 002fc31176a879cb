//! Makes a utility statement outside a transaction block commit exactly once, after an outcome marker.
//!
//! Such a statement could commit by itself, as a procedure can. Inside a hidden block it cannot: if the analysis is
//! wrong, the server rejects the statement. The analysis therefore never determines a reported outcome.

use synapsedb_pg::sql::commits::{Commits, Shape};
use synapsedb_pg::sql::effects::Effect;
use synapsedb_pg::sql::traits::Flags;

use super::outcome_marker::WROTE;
use crate::session::effects::Examination;
use crate::session::statements;
use crate::session::upstream::Planner;
use crate::wire::messages::{second_text, split_text};
use crate::wire::request::messages_of;

/// Whether stored code may set a parameter for the transaction. The server would report it before a separate COMMIT.
fn sets_locally(statement: &Examination) -> bool {
    statement.effects.has(&[Effect::SetsLocally])
}

impl Planner<'_, '_> {
    /// The shape of the current Query, in which a routine that is known not to commit counts as an ordinary statement.
    pub(super) fn query_shape(&self, text: &[u8]) -> Shape {
        let shape = Shape::of(text);
        let current = self.settings.effects.current();
        match shape.runs_routine && current.is_atomic() && !sets_locally(current) && self.may_hide()
        {
            true => Shape { commits: Commits::AtEnd, runs_routine: false, ..shape },
            false => shape,
        }
    }

    /// Begins a hidden block before the current Bind if its statement could otherwise commit before the Sync, and if
    /// the rest of its batch has arrived and behaves the same in a block. The Sync then resubmits the commit.
    pub(super) fn hide_batch(&mut self, traits: Flags, shape: &mut Shape) {
        let is_utility = traits.has(Flags::UTILITY) && traits.has(WROTE);
        if is_utility
            && !self.is_busy()
            && self.server.status == b'I'
            && self.commit.marking.batch.in_block.is_none()
            && !self.commit.requests.sent.may_commit()
            && self.may_hide()
            && !self.settings.effects.are_deferred(&[Effect::ReadsQuery])
            && self.is_rest_of_batch_atomic()
        {
            self.begin_hidden_block();
            *shape = Shape::default();
        }
    }

    /// Begins a block in the open batch. BEGIN adopts the statements that precede it.
    pub(super) fn begin_hidden_block(&mut self) {
        self.run_once("begin");
        let batch = &mut self.commit.marking.batch;
        (batch.in_block, batch.is_hidden_block) = (Some(true), true);
    }

    fn may_hide(&self) -> bool {
        self.context.marks_endpoint() && !self.intercepts() && self.may_have_marker()
    }

    /// Whether the input has a Sync, and all statements from the current message up to it can run in a block.
    fn is_rest_of_batch_atomic(&self) -> bool {
        let mut parsed = Vec::new();
        let mut seen = self.settings.traits();
        for (tag, body) in messages_of(self.message.input) {
            let statement = match tag {
                b'S' => return true,
                b'D' | b'E' | b'C' | b'H' => continue,
                b'P' => split_text(body).map(|(name, rest)| {
                    parsed.push(name);
                    let text = statements::text(rest);
                    (text, self.context.worker.traits(text))
                }),
                b'B' => match second_text(body) {
                    Some(name) if parsed.contains(&name) => continue,
                    name => name.and_then(|name| self.statements.prepared_text(name)),
                },
                _ => None,
            };
            let Some((text, traits)) = statement else { return false };
            let (shape, effects) = (Shape::of(text), &self.settings.effects);
            let found = effects.examine(&self.context.worker, self.statements, text, traits);
            let is_atomic = match shape.runs_routine {
                true => found.is_atomic() && !seen.has(Flags::DEFINES),
                false => shape.commits == Commits::AtEnd && !shape.copies_in,
            };
            seen |= traits | found.indirect_traits();
            if !is_atomic || seen.has(Flags::SETS_LOCALLY) || sets_locally(&found) {
                return false;
            }
        }
        false
    }
}
