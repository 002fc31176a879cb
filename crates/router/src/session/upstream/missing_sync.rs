//! Makes a Query commit the implicit transaction of the extended-protocol statements that precede it without a Sync.
//!
//! PostgreSQL 18 does so only if the query string has several statements. Otherwise the transaction stays open, a Sync
//! discards it without an error, and the connection's next request fails with XX000.

use synapsedb_pg::sql::commits;
use synapsedb_pg::sql::traits::Flags;

use super::{Plan, Planner};
use crate::session::commit::endpoint_marker::MarkerPlan;
use crate::session::routing::router_settings::raise;

const FIRST_AFFECTED_VERSION: u32 = 18;

impl Planner<'_, '_> {
    /// Whether extended-protocol statements may have left an implicit transaction open before the current message.
    pub(crate) fn follows_implicit_transaction(&self) -> bool {
        self.client.inbox.is_batch_open()
            && self.commit.marking.has_bound()
            && self.is_in_block() != Some(true)
    }

    /// The text to put before a query string, usually none.
    ///
    /// # Errors
    /// The Query must wait for earlier responses, or was refused.
    pub(super) fn prefix_without_sync(
        &mut self,
        text: &[u8],
        seen: Flags,
        plan: Option<MarkerPlan>,
    ) -> Result<Vec<u8>, Plan> {
        // After a COMMIT, only the statement that opens a bracket begins another transaction.
        let is_open = self.commit.marking.has_executed() || plan == Some(MarkerPlan::Bracket);
        // BEGIN adopts the transaction, and may have to precede its snapshot.
        if !is_open || !self.would_not_commit() || seen.has(Flags::BEGIN) {
            return Ok(Vec::new());
        }
        match commits::texts(text).next() {
            // A second statement would replace the EmptyQueryResponse.
            None => self.refuse_without_sync().map_or(Ok(Vec::new()), Err),
            Some(_) if self.is_busy() => Err(Plan::Wait),
            Some(_) => Ok(self.statements.preamble.inline_statement()),
        }
    }

    /// Refuses a request to which no statement can be added. Returns `None` if it continues as usual.
    pub(super) fn refuse_without_sync(&mut self) -> Option<Plan> {
        if !self.would_not_commit() {
            return None;
        }
        if self.is_in_block().is_none() {
            return Some(Plan::Wait);
        }
        let sql = raise(
            "0A000",
            "cannot run this request after extended-protocol statements without a Sync",
            "PostgreSQL 18 would not commit them. Their transaction was rolled back.",
            "Send a Sync message before the request.",
        );
        Some(Plan::Refuse(sql))
    }

    fn would_not_commit(&self) -> bool {
        let major = || {
            let version = self.server.reported.get("server_version")?;
            version.split(|it: char| !it.is_ascii_digit()).next()?.parse::<u32>().ok()
        };
        self.follows_implicit_transaction() && major() >= Some(FIRST_AFFECTED_VERSION)
    }
}
