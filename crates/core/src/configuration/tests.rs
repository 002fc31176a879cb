//! Tests of the key classification and of the rollback rules.
#![allow(clippy::unwrap_used)]

use super::key::{PARAMETERS, Scope, scope};
use super::*;
use crate::ids::NodeId;

fn node(id: u16) -> NodeId {
    NodeId::new(id).unwrap()
}

fn settings(pairs: &[(&str, &str)]) -> Settings {
    pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
}

/// A node that failed to start after `live` had taken effect and while `restart` was pending.
fn failed() -> (Configuration, Rollout) {
    let desired = settings(&[("live", "2"), ("restart", "2")]);
    let mut rollout = Rollout { in_effect: settings(&[("restart", "1")]), ..Rollout::default() };
    rollout.running(&desired, |key| key == "restart");
    rollout.start_failed(&desired, "error", |_| true);
    (Configuration { version: 2, settings: desired, ..Configuration::default() }, rollout)
}

#[test]
fn commands_libraries_and_paths_are_refused() {
    let parameters = "archive_command archive_library restore_command ssl_passphrase_command include include_dir \
                      session_preload_libraries dynamic_library_path jit_provider hba_file data_directory \
                      plperl.on_init basebackup_to_shell.command extension_destdir log_filename wal_level";
    for name in parameters.split(' ') {
        assert_ne!(scope(&format!("{PARAMETERS}{name}")), Scope::Cluster, "{name}");
    }
    for key in [
        "operations.stop",
        "postgres.bin_dir",
        "postgres.trusted_socket",
        "postgres.hba",
        "node.development",
        "http.token_file",
    ] {
        assert_ne!(scope(key), Scope::Cluster, "{key}");
    }
    for name in ["search_path", "temp_file_limit", "log_replication_commands", "log_temp_files"] {
        assert_eq!(scope(&format!("{PARAMETERS}{name}")), Scope::Cluster, "{name}");
    }
}

#[test]
fn only_one_of_two_concurrent_changes_applies() {
    let mut stored = Configuration::default();
    let next = stored.successor();
    assert!(stored.replace(0, &next));
    assert!(!stored.replace(0, &next.successor()));
    assert!(!stored.replace(1, &next));
}

#[test]
fn a_rollback_keeps_the_settings_that_were_in_effect() {
    let (configuration, rollout) = failed();
    let previous = settings(&[("live", "2"), ("restart", "1")]);
    assert_eq!(rollout.usable(&configuration.settings), previous);
    let next =
        rollout.roll_back(&configuration, node(1), &[(node(2), previous.clone())].into()).unwrap();
    assert_eq!(next.settings, previous);
    assert_eq!(rollout.roll_back(&next, node(1), &[].into()), None);
}

#[test]
fn a_setting_that_works_on_another_node_is_rolled_back_only_locally() {
    let (mut configuration, rollout) = failed();
    let others = [(node(2), configuration.settings.clone())].into();
    assert_eq!(rollout.roll_back(&configuration, node(1), &others), None);
    configuration.set(Some(node(1)), "restart", Some(&"3".to_owned()));
    assert_eq!(rollout.usable(&configuration.of(node(1)))["restart"], "3");
}

#[test]
fn an_error_that_persists_is_not_attributed_to_the_change() {
    let (configuration, mut rollout) = failed();
    for _ in 0..3 {
        rollout.start_failed(&configuration.settings, "error", |_| true);
        assert_eq!(rollout.usable(&configuration.settings), configuration.settings);
    }
}
