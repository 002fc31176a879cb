//! Makes a transaction wait for the writes that lose to it, if the apply workers of other origins have them in flight.
//!
//! The transaction is rolled back first. A waiting worker thus has nothing in flight, and no worker waits for it.

use std::time::Duration;

use synapsedb_core::change::Change;
use synapsedb_core::history::Writer;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::version::VersionVector;
use synapsedb_replica::recent::keys::RowKeys;
use synapsedb_replica::recent::{RecentWrites, old_values};

const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The transactions for which the open transaction must wait.
#[derive(Default)]
pub(crate) struct LosersInFlight {
    through: VersionVector,
    /// The last transaction that has waited. A transaction waits only once, because later checks find its changes in
    /// the conflict history.
    waited: Lsn,
}

impl LosersInFlight {
    /// Adds the losers of a change that is in the history, and has not been applied yet.
    pub(super) fn add(
        &mut self,
        recent: &RecentWrites,
        keys: &RowKeys,
        change: &Change<'_>,
        writer: &Writer<'_>,
    ) {
        if writer.version.lsn == self.waited {
            return;
        }
        let (applied, (old, new)) = (recent.node.applied.visible(), change.rows());
        let (mut history, mut losers) = (recent.history(), VersionVector::new());
        if matches!(change, Change::Truncate { .. }) {
            // The truncate removes the later rows to which these inserts may lose.
            losers = history.unseen_inserts(keys.table, writer);
        }
        // Other policies recompute the row when they discover a concurrent write.
        if keys.policy().is_none() {
            // A new row that loses a unique value counts as deleted too.
            let claimant = new.map(Vec::as_slice).filter(|_| keys.has_claims());
            let removed = old.map(old_values).into_iter().chain(claimant);
            for row in removed.filter_map(|values| keys.row(values)) {
                losers.merge(&history.losing_inserts(keys.table, row, writer));
            }
        }
        if let Some(new) = new
            && let Some(row) = keys.row(new)
        {
            for value in keys.claims(new) {
                losers.merge(&history.losing_claims(value, row, writer));
            }
        }
        if history.has_in_flight(&losers, &applied) {
            self.through.merge(&losers);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.through.is_empty()
    }

    /// Waits until the losers of the transaction at `lsn` have committed or rolled back.
    pub(crate) async fn wait(&mut self, recent: &RecentWrites, lsn: Lsn) {
        while self.remain(recent) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        *self = Self { through: VersionVector::new(), waited: lsn };
    }

    fn remain(&self, recent: &RecentWrites) -> bool {
        let applied = recent.node.applied.visible();
        recent.history().has_in_flight(&self.through, &applied)
    }
}
