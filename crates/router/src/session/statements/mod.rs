//! A session's prepared statements, and the hidden statements that precede a client's statement.

pub(super) mod description;
pub(super) mod handover;
pub(super) mod named;
mod preamble;
mod references;
pub(crate) mod shared;
pub(super) mod signature;
mod unnamed;

use synapsedb_pg::sql::traits::{Flags, contains};

use super::client::ClientStream;
use super::commit::CommitState;
use super::context::SessionContext;
use super::statements;
use crate::servers::connection::Connection;
use crate::servers::pending_responses::StatementId;
use crate::wire::messages::{second_text, split_text};
use description::Descriptions;
use named::ClientStatements;
use preamble::PreambleState;
use shared::NAME_PREFIX;
use unnamed::UnnamedStatement;

/// The statements of one session.
pub(crate) struct SessionStatements {
    pub(super) named: ClientStatements,
    pub(super) unnamed: UnnamedStatement,
    pub(super) preamble: PreambleState,
    pub(super) descriptions: Descriptions,
    /// The request that began the latest checkout executes nothing.
    pub(super) is_only_preparing: bool,
}

impl SessionStatements {
    pub(super) fn new(pid: u32) -> Self {
        let (named, preamble, descriptions) = Default::default();
        let unnamed = UnnamedStatement::of(pid);
        Self { named, unnamed, preamble, descriptions, is_only_preparing: false }
    }

    /// The text and the traits of a prepared statement.
    pub(super) fn prepared_text(&self, name: &[u8]) -> Option<(&[u8], Flags)> {
        if name.is_empty() {
            let is_known = !self.unnamed.body().is_empty();
            return is_known.then(|| (self.unnamed.text(), self.unnamed.traits()));
        }
        self.named.get(name).map(|known| (statements::text(&known.body), known.traits))
    }

    /// The traits of the text of a Parse.
    pub(super) fn parsed_traits(&self, context: &SessionContext, text: &[u8]) -> Flags {
        let known = self.prepared_text(b"").filter(|(unnamed, _)| *unnamed == text);
        known.map_or_else(|| context.worker.traits(text), |(_, traits)| traits)
    }

    /// The body of the Parse of the statement that a Bind names; empty if it is unknown.
    pub(super) fn bound_statement(&self, bind: &[u8]) -> &[u8] {
        match second_text(bind).unwrap_or_default() {
            b"" => self.unnamed.body(),
            name => self.named.get(name).map_or(&[], |known| &known.body),
        }
    }

    pub(super) fn unnamed_text(&self) -> Option<&[u8]> {
        let text = self.unnamed.text();
        (!text.is_empty()).then_some(text)
    }

    /// Reverts the Parse and Close messages of a request that will run again.
    pub(super) fn forget_parsed(&mut self) {
        self.named.take_back();
        self.named.forget_gone();
    }

    /// Records a Query that has been passed on, or that the router responds to itself.
    pub(super) fn query_sent(
        &mut self,
        client: &mut ClientStream,
        commit: &CommitState,
        server: &mut Connection,
    ) {
        // A Query drops the unnamed statement, but the client has not sent the one that ends a hidden block.
        if !commit.wrapper.is_ending() {
            self.unnamed.clear();
        }
        server.unnamed = None;
        client.inbox.set_batch_open(false);
        server.expected.query();
    }
}
/// The name of a statement on the servers.
pub(crate) fn name(id: StatementId) -> Box<[u8]> {
    format!("{NAME_PREFIX}{id}").into_bytes().into()
}

/// The text in the part of a Parse body that follows the name.
pub(crate) fn text(body: &[u8]) -> &[u8] {
    split_text(body).map_or(body, |(text, _)| text)
}

/// Whether a query string contains DISCARD or DEALLOCATE. `text` is called only if the traits allow that.
pub(crate) fn may_drop<'a>(seen: Flags, text: impl FnOnce() -> &'a [u8]) -> bool {
    if !seen.has(Flags::MAY_RELEASE) {
        return false;
    }
    let text = text();
    contains(text, b"deallocate") || contains(text, b"discard")
}
