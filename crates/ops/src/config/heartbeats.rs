//! The relations between the heartbeat interval and the limits that depend on it. Earlier releases started without
//! checking them, so a violation prevents a change of the cluster configuration, but only causes a warning at startup.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};

use super::AgentConfig;

const INTERVAL: &str = "gossip.heartbeat_ms";
const FRESH: &str = "gossip.fresh_ms";
const REACHABLE: &str = "failover.reachable_age_ms";
/// The lease of the DDL lock has a fixed length, which must span several heartbeats.
const INTERVAL_MS_MAX: u64 = synapsedb_core::ddl_lock::LEASE_MS / 3;

/// Describes the violated relations.
pub(crate) fn warnings(config: &AgentConfig) -> Vec<String> {
    let (interval_ms, mut warnings) = (config.gossip.heartbeat_ms, Vec::new());
    if interval_ms > INTERVAL_MS_MAX {
        warnings.push(format!("{INTERVAL} = {interval_ms} must be at most {INTERVAL_MS_MAX}"));
    }
    warnings.extend(short_limits(config, interval_ms));
    warnings
}

/// Describes the limits that are too short for heartbeats with this interval.
fn short_limits(config: &AgentConfig, interval_ms: u64) -> Vec<String> {
    let mut warnings = Vec::new();
    // An age that a peer reports can reach two intervals, and a leader compares it with half of the reachable age.
    for (key, limit_ms, intervals) in
        [(FRESH, config.gossip.fresh_ms, 2), (REACHABLE, config.failover.reachable_age_ms, 4)]
    {
        let min_ms = interval_ms.saturating_mul(intervals);
        if limit_ms < min_ms {
            warnings.push(format!(
                "{key} = {limit_ms} is less than {intervals} times {INTERVAL} = {interval_ms}, so running nodes can \
                 appear to have failed; set it to at least {min_ms}, or shorten the interval"
            ));
        }
    }
    warnings
}

/// Fails if the changed `keys` take part in the relations, and one is violated: by the new values, or between restarted
/// nodes and those that are still `running` with consistent values.
pub(crate) fn check_change(
    config: &AgentConfig,
    running: &AgentConfig,
    keys: &BTreeSet<String>,
) -> Result<()> {
    if ![INTERVAL, FRESH, REACHABLE].iter().any(|key| keys.contains(*key)) {
        return Ok(());
    }
    let violated = warnings(config);
    ensure!(violated.is_empty(), violated.join(". "));
    let (old_ms, new_ms) = (running.gossip.heartbeat_ms, config.gossip.heartbeat_ms);
    ensure!(
        !warnings(running).is_empty()
            || short_limits(config, old_ms).is_empty() && short_limits(running, new_ms).is_empty(),
        "during the restarts, nodes would mistake each other for failed. Change {INTERVAL} separately from {FRESH} and \
         {REACHABLE}, and restart all nodes in between: raise the limits first, or shorten the interval first"
    );
    Ok(())
}
