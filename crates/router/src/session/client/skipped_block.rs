//! Finds out whether a request that the router has failed would have left a transaction block open.

use synapsedb_core::unanswered::Block;
use synapsedb_pg::sql::traits::{Flags, Traits};

use crate::session::commit::commit_points::block_of;
use crate::session::statements::{self, SessionStatements};
use crate::wire::messages::{second_text, split_text};

/// How many transaction control statements one request can prepare before its effect counts as unknown.
const PARSED_MAX: usize = 64;

/// The messages of one request that no server runs.
#[derive(Debug, Default)]
pub(super) struct SkippedBlock {
    /// The statements that the request has prepared: the unnamed one, and those that control transactions.
    parsed: Vec<(Box<[u8]>, Option<Block>)>,
    /// The effect of its last transaction control statement.
    pub(super) block: Option<Block>,
    has_statement: bool,
    /// The request has, or may have had, further statements.
    has_several: bool,
}

impl SkippedBlock {
    /// For the rest of a request whose first part was lost with a server connection.
    pub(super) fn continuing() -> Self {
        Self { has_several: true, ..Self::default() }
    }

    /// Records a message. `head` is the received part of its body, and `is_whole` means that nothing follows.
    pub(super) fn note(&mut self, tag: u8, head: &[u8], is_whole: bool, known: &SessionStatements) {
        let block = match tag {
            b'Q' if !is_whole => Some(Block::Unknown),
            b'Q' => {
                let text = statements::text(head);
                let traits = Traits::of(text).flags;
                self.note_statement();
                self.has_several |= traits.has(Flags::SEVERAL);
                block_of(text, traits)
            }
            b'P' => return self.note_parse(head),
            b'B' => {
                self.note_statement();
                let name = second_text(head).unwrap_or_default();
                match self.parsed.iter().find(|(parsed, _)| **parsed == *name) {
                    Some((_, block)) => *block,
                    None => known.prepared_text(name).and_then(|(text, it)| block_of(text, it)),
                }
            }
            _ => None,
        };
        self.block = block.or(self.block);
    }

    /// Whether the request consists of BEGIN alone.
    pub(super) fn is_only_begin(&self) -> bool {
        self.block == Some(Block::Opens) && !self.has_several
    }

    fn note_statement(&mut self) {
        self.has_several |= std::mem::replace(&mut self.has_statement, true);
    }

    fn note_parse(&mut self, head: &[u8]) {
        let Some((name, rest)) = split_text(head) else { return };
        let text = statements::text(rest);
        let block = block_of(text, Traits::of(text).flags);
        self.parsed.retain(|(parsed, _)| **parsed != *name);
        if self.parsed.len() == PARSED_MAX {
            self.block = Some(Block::Unknown);
        } else if block.is_some() || name.is_empty() {
            self.parsed.push((name.into(), block));
        }
    }
}

/// The traits of the first statement of a Query, a Parse or a Bind.
pub(super) fn first_statement(tag: u8, head: &[u8], known: &SessionStatements) -> Flags {
    let text = match tag {
        b'Q' => Some(statements::text(head)),
        b'P' => split_text(head).map(|(_, rest)| statements::text(rest)),
        b'B' => second_text(head).and_then(|name| known.prepared_text(name)).map(|(text, _)| text),
        _ => None,
    };
    let first = text.and_then(|text| synapsedb_pg::sql::commits::texts(text).next());
    first.map(|first| Traits::of(first).flags).unwrap_or_default()
}
