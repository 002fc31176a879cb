//! Sets up the log on standard error.

use std::io::IsTerminal as _;

use synapsedb_cluster::audit;
use tracing_subscriber::EnvFilter;

/// The module path of each component that a log filter may name as `synapsedb::<component>`.
const COMPONENT_PATHS: [(&str, &str); 30] = [
    ("abandoned", "synapsedb_ha::abandoned"),
    ("activity", "synapsedb_ops::activity"),
    ("backup", "synapsedb_backup"),
    ("component", "synapsedb_cluster::component"),
    ("config", "synapsedb_ops::config"),
    ("deadlock", "synapsedb_deadlock"),
    ("failover", "synapsedb_ha::failover"),
    ("gossip", "synapsedb_cluster::gossip"),
    ("http", "synapsedb_cluster::http"),
    ("jobs", "synapsedb_jobs"),
    ("layout", "synapsedb_ops::layout"),
    ("lease", "synapsedb_ha::lease"),
    ("members", "synapsedb_cluster::members"),
    ("operations", "synapsedb_ops::operations"),
    ("peers", "synapsedb_cluster::peers"),
    ("postgres", "synapsedb_cluster::postgres"),
    ("raft", "synapsedb_cluster::raft"),
    ("remote_seed", "synapsedb_ops::remote_seed"),
    ("replication", "synapsedb_replication"),
    ("restore", "synapsedb_ops::restore"),
    ("router", "synapsedb_router"),
    ("schema", "synapsedb_schema"),
    ("seed", "synapsedb_ops::seed"),
    ("supervisor", "synapsedb_ops::supervisor"),
    ("switchover", "synapsedb_ha::switchover"),
    ("tasks", "synapsedb_cluster::runtime::tasks"),
    ("tls", "synapsedb_cluster::tls"),
    ("transactions", "synapsedb_transactions"),
    ("upgrade", "synapsedb_ops::upgrade"),
    ("watchdog", "synapsedb_cluster::runtime::watchdog"),
];

/// The modules that a filter for replication also selects, each with its name below `synapsedb::replication`.
const REPLICATION_PARTS: [(&str, &str); 10] = [
    ("apply", "synapsedb_apply"),
    ("durability", "synapsedb_publisher::durability"),
    ("publish", "synapsedb_publisher"),
    ("repair", "synapsedb_verification"),
    ("replay", "synapsedb_transactions::replay"),
    ("replica", "synapsedb_replica"),
    ("sequences", "synapsedb_sequences"),
    ("spool", "synapsedb_spool"),
    ("stream", "synapsedb_publisher::stream"),
    ("two_phase", "synapsedb_transactions::two_phase"),
];

/// Logs the events that `SYNAPSEDB_LOG` selects, such as `debug` or `synapsedb::raft=trace,info`, or else `default`.
pub(super) fn log_to_stderr(default: &str) {
    let filter = std::env::var("SYNAPSEDB_LOG").unwrap_or_else(|_| default.to_owned());
    // A later directive for the same target replaces this one, so only `audit=off` hides the audit log.
    let filter = format!("{}=info,{filter}", audit::TARGET);
    let filter = EnvFilter::try_new(resolve(&filter)).unwrap_or_else(|_| EnvFilter::new(default));
    // A second call, as in tests, keeps the first filter.
    let _ = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(std::io::stderr)
        .with_ansi(std::io::stderr().is_terminal())
        .try_init();
}

/// Replaces the component names in a filter with module paths.
fn resolve(filter: &str) -> String {
    let directive = |text: &str| {
        let text = text.trim();
        let text =
            replace_name(text, "synapsedb::", &COMPONENT_PATHS).unwrap_or_else(|| text.to_owned());
        match text.strip_prefix("synapsedb_replication") {
            Some(rest) if !rest.starts_with(':') => {
                let parts = REPLICATION_PARTS.map(|(_, path)| format!("{path}{rest}"));
                format!("{text},{}", parts.join(","))
            }
            _ => replace_name(&text, "synapsedb_replication::", &REPLICATION_PARTS).unwrap_or(text),
        }
    };
    filter.split(',').map(directive).collect::<Vec<_>>().join(",")
}

/// Replaces `prefix` and the name that follows it with that name's path.
fn replace_name(directive: &str, prefix: &str, paths: &[(&str, &str)]) -> Option<String> {
    let target = directive.strip_prefix(prefix)?;
    let (name, rest) = target.split_at(target.find([':', '=', '[']).unwrap_or(target.len()));
    let (_, path) = paths.iter().find(|(known, _)| *known == name)?;
    Some(format!("{path}{rest}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn component_names_resolve_to_module_paths() {
        assert_eq!(resolve("synapsedb::raft=trace,info"), "synapsedb_cluster::raft=trace,info");
        assert_eq!(
            resolve("warn,synapsedb::replication::apply=debug,synapsedb::router"),
            "warn,synapsedb_apply=debug,synapsedb_router"
        );
        assert!(
            resolve("synapsedb::replication=debug")
                .starts_with("synapsedb_replication=debug,synapsedb_apply=debug,")
        );
        assert_eq!(
            resolve("synapsedb=debug,synapsedb::cli=off"),
            "synapsedb=debug,synapsedb::cli=off"
        );
    }
}
