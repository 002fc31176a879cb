//! Decides where a configuration key can be set.
//!
//! Keys are classified by the last word of their name, so that the rules also cover the parameters of extensions and of
//! future versions of PostgreSQL.

/// The prefix of the keys that are PostgreSQL parameters.
pub const PARAMETERS: &str = "postgres.settings.";

/// The last words of names that refer to a command, a library or a place in the file system.
const PATH_WORDS: &str = "classpath cmd command destdir dir directories directory file filename keyfile libraries \
                          library location path program provider script";
/// The procedural languages whose parameters contain or load code.
const LANGUAGES: &str = "pljava pllua plperl plrust pltcl pltclu plv8";
/// The parameters that the agent sets, or that would break replication or recovery.
const RESERVED_PARAMETERS: &str = "allow_alter_system cluster_name hot_standby include include_if_exists \
                                   listen_addresses log_destination logging_collector password_encryption port \
                                   primary_conninfo primary_slot_name session_replication_role \
                                   synchronous_standby_names track_commit_timestamp unix_socket_permissions wal_level";
/// The keys that describe one node, apart from paths and listen addresses.
const NODE_KEYS: &str = "node.id node.development postgres.mode postgres.url postgres.port postgres.os_user \
                         postgres.cluster_name tls.ca tls.certificate tls.key tls.gossip_key http.raft http.gossip \
                         http.deadlock http.backup http.stats postgres.trusted_socket";

/// Where a key can be set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// In the cluster configuration, and in a node's file.
    Cluster,
    /// Only in a node's file, for the given reason. A joining node inherits the value.
    File(&'static str),
    /// Only in a node's file, and never inherited.
    Node,
    /// The agent controls the parameter. The text is a hint.
    Reserved(&'static str),
}

impl Scope {
    /// Why the cluster configuration does not accept the key.
    pub fn refusal(self) -> Option<String> {
        match self {
            Self::Cluster => None,
            Self::File(reason) => Some(format!(
                "{reason}; set it in each node's agent.toml, or in the configuration files of an attached server"
            )),
            Self::Node => Some(
                "identities, addresses, commands and local paths can be set only in agent.toml"
                    .to_owned(),
            ),
            Self::Reserved(hint) => Some(hint.to_owned()),
        }
    }
}

/// The name of the PostgreSQL parameter that a key sets.
pub fn parameter(key: &str) -> Option<&str> {
    key.strip_prefix(PARAMETERS)
}

/// Whether a key consists of lowercase identifiers separated by dots.
pub fn is_well_formed(key: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'_';
    key.split('.').all(|part| !part.is_empty() && part.bytes().all(is_allowed))
}

/// Whether a key names a file with keys or certificates that all nodes need.
fn is_shared_file(key: &str) -> bool {
    key.ends_with("_file") && (key.starts_with("backup.") || key.starts_with("router."))
}

/// Whether a key determines where backups are stored or how they are encrypted.
pub fn locates_backups(key: &str) -> bool {
    lists("backup.store backup.key_file", key) || key.starts_with("backup.s3_")
}

/// Whether all nodes must have the same value.
pub fn is_uniform(key: &str) -> bool {
    lists("failover.lease_ms tls.required", key)
}

/// Whether a key is set for each node individually, and is therefore not inherited by a joining node.
pub fn is_individual(key: &str) -> bool {
    lists("node.zone node.priority", key)
}

/// Whether 0, which means "no limit" for similar keys, would make the routers of all nodes refuse their clients.
pub fn needs_positive_value(key: &str) -> bool {
    let limits = "clients_max connect_timeout_ms pool_size startup_bytes_max startup_timeout_ms startups_max";
    key.strip_prefix("router.").is_some_and(|name| lists(limits, name))
}

/// Classifies a well-formed key.
pub fn scope(key: &str) -> Scope {
    if let Some(name) = parameter(key) {
        return parameter_scope(name);
    }
    if is_shared_file(key) {
        return Scope::Cluster;
    }
    let section = first_part(key);
    if lists("cluster member operations", section)
        || lists(NODE_KEYS, key)
        || is_path(key)
        || key.ends_with("listen")
    {
        return Scope::Node;
    }
    if lists("postgres.hba postgres.agent_role postgres.role postgres.database", key) {
        return Scope::File("it controls access to the server");
    }
    if section == "http" && key != "http.reads" {
        return Scope::File("a wrong value could not be corrected over HTTP");
    }
    Scope::Cluster
}

fn parameter_scope(name: &str) -> Scope {
    if name == "synchronous_commit" {
        Scope::Reserved(
            "the agent controls this parameter; set replication.durability.class instead",
        )
    } else if name == "ssl" {
        Scope::Reserved("it requires certificates; set tls.required instead")
    } else if lists(RESERVED_PARAMETERS, name) || name.starts_with("recovery_target") {
        Scope::Reserved("the agent depends on this parameter")
    } else if (is_path(name) && name != "search_path") || lists(LANGUAGES, first_part(name)) {
        Scope::File("commands, libraries and paths cannot be set over HTTP")
    } else if name == "archive_mode" {
        Scope::File("it requires archive_command")
    } else {
        Scope::Cluster
    }
}

fn is_path(name: &str) -> bool {
    name.rsplit(['.', '_']).next().is_some_and(|word| lists(PATH_WORDS, word))
}

fn first_part(key: &str) -> &str {
    key.split_once('.').map_or(key, |(first, _)| first)
}

fn lists(words: &str, word: &str) -> bool {
    words.split(' ').any(|listed| listed == word)
}
