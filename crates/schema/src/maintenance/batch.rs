//! The parameters of a maintenance job, and how commands are coalesced. Performs no I/O.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use synapsedb_cluster::maintenance_service::MaintenanceCommand;
use synapsedb_core::version::VersionVector;

/// The size limit of the commands of one job, as JSON.
pub(super) const BATCH_BYTES_MAX: usize = 48 * 1024;

/// Commands that a node runs in order.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Batch {
    /// The transactions that the node must have applied first.
    pub(super) after: VersionVector,
    pub(super) commands: Vec<MaintenanceCommand>,
}

impl Batch {
    /// Appends a later batch.
    pub(super) fn append(&mut self, later: Self) {
        self.after.merge(&later.after);
        self.commands.extend(later.commands);
        coalesce(&mut self.commands);
    }

    /// The command tags, which reveal no names.
    pub(super) fn title(&self) -> String {
        let tags: BTreeSet<_> = self.commands.iter().map(|command| command.tag.as_str()).collect();
        Vec::from_iter(tags).join(", ")
    }
}

/// Keeps only the last of equal commands.
pub(super) fn coalesce(commands: &mut Vec<MaintenanceCommand>) {
    let mut seen = BTreeSet::new();
    commands.reverse();
    commands.retain(|command| seen.insert(command.clone()));
    commands.reverse();
}

/// How many of the first commands fit into one job.
pub(super) fn fitting(commands: &[MaintenanceCommand]) -> usize {
    let mut bytes = 0;
    let fits = |command: &&MaintenanceCommand| {
        bytes += serde_json::to_vec(command).map_or(BATCH_BYTES_MAX, |json| json.len() + 1);
        bytes <= BATCH_BYTES_MAX
    };
    commands.iter().take_while(fits).count()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn analyze(table: usize) -> MaintenanceCommand {
        MaintenanceCommand {
            database: synapsedb_core::database::DatabaseId::MAIN,
            tag: "ANALYZE".to_owned(),
            sql: format!("analyze t{table}"),
            is_concurrent: false,
            session_user: "app".to_owned(),
            role: "none".to_owned(),
            settings: Default::default(),
        }
    }

    #[test]
    fn repeated_commands_are_coalesced_and_jobs_are_limited() {
        let mut commands = [1, 2, 1, 3, 2].map(analyze).to_vec();
        coalesce(&mut commands);
        assert_eq!(commands, [1, 3, 2].map(analyze));
        assert_eq!(fitting(&commands), 3);
        let many: Vec<_> = (0..4_000).map(analyze).collect();
        assert!((100..1_000).contains(&fitting(&many)));
    }
}
