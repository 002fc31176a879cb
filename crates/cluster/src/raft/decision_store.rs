//! Stores the decision log with one row per decision, so that the cost of an entry does not depend on the log's size.
//!
//! Neither the table nor the header exists before the first decision. Until then, older versions can read the file.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result};
use openraft::LogId;
use redb::{ReadTransaction, ReadableTable as _, TableDefinition, WriteTransaction};
use serde::{Deserialize, Serialize};
use synapsedb_core::ids::NodeId;
use synapsedb_core::time::Timestamp;
use synapsedb_core::two_phase::{Decision, DecisionLog, Gid};

use super::store::{self, name};

const DECISIONS: TableDefinition<'static, &str, &[u8]> = TableDefinition::new("decisions");

/// The part of the log that is stored in the table `meta`.
#[derive(Serialize, Deserialize)]
pub(super) struct Header {
    /// The last entry with decisions. Such an entry does not rewrite the stored cluster state.
    pub(super) last_applied: Option<LogId<u64>>,
    low_water_marks: BTreeMap<NodeId, Timestamp>,
}

/// The rows that some entries have changed.
pub(super) struct Changes {
    header: Header,
    rows: Vec<(Gid, Option<Decision>)>,
}

impl Changes {
    /// The present state of `gids` in `log`, which includes the entries up to `last_applied`.
    pub(super) fn of<'a>(
        log: &DecisionLog,
        gids: impl Iterator<Item = &'a Gid>,
        last_applied: Option<LogId<u64>>,
    ) -> Self {
        Self {
            header: Header { last_applied, low_water_marks: log.low_water_marks().clone() },
            rows: gids.map(|gid| (gid.clone(), log.decision(gid).cloned())).collect(),
        }
    }

    pub(super) fn write(&self, transaction: &WriteTransaction) -> Result<()> {
        let mut table = transaction.open_table(DECISIONS)?;
        for (gid, decision) in &self.rows {
            let key = gid.to_string();
            if let Some(decision) = decision {
                table.insert(key.as_str(), store::seal(key.as_bytes(), decision)?.as_slice())?;
            } else {
                table.remove(key.as_str())?;
            }
        }
        store::put(transaction, name::DECISIONS, &self.header)
    }
}

/// Replaces the stored log by that of a snapshot.
pub(super) fn replace(
    transaction: &WriteTransaction,
    log: &DecisionLog,
    last_applied: Option<LogId<u64>>,
) -> Result<()> {
    transaction.delete_table(DECISIONS)?;
    if log.is_unused() {
        return store::remove(transaction, name::DECISIONS);
    }
    Changes::of(log, log.decided(), last_applied).write(transaction)
}

/// Reads and verifies the log to which `header` belongs.
pub(super) fn read(transaction: &ReadTransaction, header: Header) -> Result<DecisionLog> {
    let mut decisions = BTreeMap::new();
    let table = transaction.open_table(DECISIONS)?;
    for row in table.iter()? {
        let (key, value) = row?;
        let decision = store::open(key.value().as_bytes(), value.value())
            .with_context(|| format!("decision \"{}\"", key.value()))?;
        decisions.insert(key.value().parse::<Gid>()?, decision);
    }
    Ok(DecisionLog::from_parts(decisions, header.low_water_marks))
}
