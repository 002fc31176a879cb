//! Records where the forwarded requests can commit, and which of them leave a transaction block open. If the server
//! connection is lost, [`synapsedb_core::unanswered`] derives the responses from this record.

use synapsedb_core::unanswered::Block;
use synapsedb_pg::sql::commits::{self, Commits, Shape};
use synapsedb_pg::sql::traits::Flags;

use super::outcome_marker::WROTE;
use crate::session::upstream::Planner;

/// The state of the session before a message that ends a request.
#[derive(Clone, Copy)]
pub(crate) struct RequestEnd {
    /// A transaction block is certainly open, unless an error has made the server skip the message.
    is_in_block: bool,
    /// Statements of the extended protocol have run since the last transaction ended.
    has_executed: bool,
    /// The number of Execute messages since the last Sync.
    executes: u32,
}

/// The effect of a statement, or of the last transaction control statement of a query string, with these traits.
pub(crate) fn block_of(text: &[u8], traits: Flags) -> Option<Block> {
    let opens = match traits.has(Flags::SEVERAL) {
        _ if !traits.has(Flags::BEGIN.with(Flags::END)) => return None,
        true => commits::leaves_block_open(text)?,
        false => traits.has(Flags::BEGIN),
    };
    Some(if opens { Block::Opens } else { Block::Closes })
}

impl Planner<'_, '_> {
    /// Whether the session's transaction is not known to have only read.
    pub(super) fn may_have_written(&self) -> bool {
        self.commit.marking.hides_write(self.context) || self.settings.traits().has(WROTE)
    }

    /// Records a point at which the server may commit.
    pub(super) fn note_commit_point(&mut self) {
        if self.may_have_written() {
            self.commit.requests.sent.note_commit();
            self.context.entry.may_commit.set(true);
        }
    }

    /// Records a Bind. Outside a transaction block, a utility statement can commit without a Sync.
    pub(super) fn note_bound_statement(&mut self, traits: Flags, shape: Shape) {
        let is_utility = traits.has(Flags::UTILITY)
            && traits.has(WROTE)
            && !traits.has(Flags::BEGIN.with(Flags::END));
        if (is_utility || shape.runs_routine || shape.commits == Commits::Internally)
            && self.is_in_block() != Some(true)
        {
            self.note_commit_point();
        }
    }

    /// Called before a Query, a FunctionCall or a Sync is forwarded.
    pub(crate) fn before_request_end(&self) -> RequestEnd {
        RequestEnd {
            is_in_block: self.is_in_block() == Some(true),
            // The server ignores a Sync during COPY.
            has_executed: self.commit.marking.has_executed()
                && !self.commit.marking.batch.copies_in,
            executes: self.commit.requests.executes(),
        }
    }

    /// Called after that message has been forwarded.
    pub(crate) fn note_request_end(&mut self, before: RequestEnd) {
        let tag = self.message.tag;
        let (block, commits) = match tag {
            b'S' => (None, before.has_executed && !before.is_in_block),
            b'Q' => self.effect_of_query(before),
            _ => (None, !before.is_in_block),
        };
        self.commit.requests.has_one_statement = match tag {
            b'S' => before.executes == 1,
            _ => {
                before.executes == 0 && !self.settings.effects.current().traits.has(Flags::SEVERAL)
            }
        };
        if let Some(block) = block {
            self.commit.requests.sent.note_block(block);
        }
        if commits && !self.commit.wrapper.will_resubmit() {
            self.note_commit_point();
        }
        self.commit.requests.sent.finish(self.server.expected.cycles());
    }

    /// The effect of a Query on the transaction block, and whether it can commit.
    fn effect_of_query(&self, before: RequestEnd) -> (Option<Block>, bool) {
        let seen = self.settings.effects.current().traits;
        let Some(text) = self.message.query().filter(|_| !self.settings.reads_differently(seen))
        else {
            return (Some(Block::Unknown), true);
        };
        let commits = match seen.has(Flags::END) {
            // Anything but a single ROLLBACK.
            true => seen.has(Flags::COMMITS.with(Flags::WRITES).with(Flags::SEVERAL)),
            false => !before.is_in_block && !seen.has(Flags::BEGIN),
        };
        (block_of(text, seen), commits)
    }
}
