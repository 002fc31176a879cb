//! The readiness check and the warnings for additional databases.

use synapsedb_core::database::DatabaseId;

use super::instances::{Manager, WAIT_MAX};

/// A warning appears when a limit leaves no room for this many more databases.
const RESERVE: usize = 2;

/// Why the node must not serve clients.
pub(super) fn not_ready(manager: &Manager) -> Option<String> {
    manager.state().databases.existing.keys().find_map(|id| {
        let entry = manager.entry(*id);
        let reason = match entry.instance() {
            Some(instance)
                if instance.defect().is_some()
                    || instance.replication.parts.recent.terms.is_checked() =>
            {
                instance.defect()
            }
            _ => manager
                .may_have_orphans(&entry)
                .then(|| "it has not been checked for orphans yet".to_owned()),
        };
        Some(about(manager, *id, &reason?))
    })
}

pub(super) fn warnings(manager: &Manager) -> Vec<String> {
    let mut all: Vec<_> =
        manager.limits.lock().iter().filter_map(|limit| limit.prevents_creating(RESERVE)).collect();
    let entries: Vec<_> = manager.entries.lock().values().cloned().collect();
    for entry in entries {
        let warnings = entry
            .instance()
            .map_or_else(|| entry.state.lock().warnings.clone(), |instance| instance.warnings());
        all.extend(
            entry
                .problem()
                .iter()
                .chain(&warnings)
                .map(|warning| about(manager, entry.id, warning)),
        );
    }
    all
}

/// The databases that keep rows which unique conflicts have deleted.
pub(super) fn kept_rows_warnings(manager: &Manager) -> Vec<String> {
    let entries: Vec<_> = manager.entries.lock().values().cloned().collect();
    let warnings = entries.iter().filter_map(|entry| {
        let warning = match entry.instance() {
            Some(instance) => instance.replication.kept_rows_warning(),
            None => entry.state.lock().kept_rows_warning.clone(),
        };
        Some(about(manager, entry.id, &warning?))
    });
    warnings.collect()
}

/// The databases in which this node has not caught up with the cluster.
pub(super) fn lag_warnings(manager: &Manager) -> Vec<String> {
    let (state, survey) = (manager.state(), manager.last_survey());
    let lags = |id: &DatabaseId| {
        survey.next_step(*id, &state).is_some()
            || match state
                .databases
                .existing
                .get(id)
                .and_then(|database| database.suspended.as_ref())
            {
                Some(positions) => manager.lacks(*id, positions),
                None => manager.entry(*id).instance().is_some_and(|instance| {
                    let is_behind = manager.lacks(*id, &instance.replication.spooled())
                        || !instance.node().activity.is_publishing();
                    is_behind
                        && instance.started.elapsed() > WAIT_MAX / 5
                        && !instance.replication.lag_warnings().is_empty()
                }),
            }
    };
    let dropped = survey
        .databases
        .iter()
        .filter_map(|found| found.local.id)
        .filter(|id| state.databases.dropped.contains(id));
    state
        .databases
        .existing
        .keys()
        .copied()
        .chain(dropped)
        .filter(lags)
        .map(|id| about(manager, id, "this node has not caught up"))
        .collect()
}

fn about(manager: &Manager, id: DatabaseId, text: &str) -> String {
    format!("database \"{}\": {text}", manager.name_of(id))
}
