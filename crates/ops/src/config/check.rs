//! Validation that serde cannot do: required keys, ranges, the member list, and addresses that must not be public.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use synapsedb_cluster::os::log_file::FILES_KEPT_MAX;
use synapsedb_cluster::postgres::{self, Mode};
use synapsedb_cluster::{peers, raft};
use synapsedb_core::hba::Rules;
use synapsedb_core::ids::NodeId;
use synapsedb_core::zone::Zone;
use synapsedb_replication::{self as replication, DurabilityConfig};

use super::AgentConfig;
use super::document::Document;
use super::problem::{Location, Problems};

/// Adds a problem for every required key that is missing.
pub(super) fn required(document: &Document<'_>, problems: &mut Problems) {
    let keys = [
        ("cluster.id", "the cluster's UUID, the same on all nodes"),
        ("node.id", "this node's ID, 1 to 9999"),
        ("node.data_dir", "the node's directory, an absolute path"),
        ("member", "one [[member]] table for every node of the cluster, this one included"),
    ];
    for (key, what) in keys {
        if document.location_of(key).is_none() {
            problems.add(Location::File, key, format!("is missing; set it to {what}"));
        }
    }
}

/// Adds a problem for every out-of-range value and every error in the member list.
pub(super) fn ranges(config: &AgentConfig, document: &Document<'_>, problems: &mut Problems) {
    let mut check = Validator { document, problems };
    check.within("node.id", u64::from(config.node.id), 1, u64::from(NodeId::MAX));
    check.within("failover.lease_ms", config.failover.lease_ms, 200, 60_000);
    check.within("failover.disk_timeout_ms", config.failover.disk_timeout_ms, 100, 3_600_000);
    check.within("node.stop_timeout_ms", config.node.stop_timeout_ms, 100, 3_600_000);
    check.within("node.log_bytes_max", config.node.log_bytes_max, 64 << 10, 1 << 40);
    check.within(
        "node.log_files_kept",
        config.node.log_files_kept.into(),
        1,
        FILES_KEPT_MAX.into(),
    );
    if !config.node.data_dir.is_absolute() {
        check.refuse("node.data_dir", "is not an absolute path; write it with a leading /");
    }
    if !config.node.zone.is_empty()
        && let Err(error) = config.node.zone.parse::<Zone>()
    {
        check.refuse("node.zone", error.to_string());
    }
    if config.cluster.id.is_nil() {
        check.refuse("cluster.id", "is the nil UUID; every cluster needs a unique ID");
    }
    for (key, text) in config.backup.problems() {
        check.refuse(key, text);
    }
    check.required_tls(config);
    check.members(config);
    check.raft(&config.raft);
    check.postgres(&config.postgres);
    check.apply_limits(&config.replication);
    check.replication_memory(&config.replication);
    check.outcomes(config);
    check.durability(&config.replication.durability);
    check.peers(&config.peers);
    check.router(config);
}

struct Validator<'a, 'i> {
    document: &'a Document<'i>,
    problems: &'a mut Problems,
}

impl Validator<'_, '_> {
    /// Reports an invalid value, unless it is not in the file: such a value is a default or has already been rejected.
    fn refuse(&mut self, path: &str, text: impl Into<String>) {
        if let Some(place) = self.document.location_of(path) {
            self.problems.add(place, path, text);
        }
    }

    fn within(&mut self, path: &str, value: u64, min: u64, max: u64) {
        if !(min..=max).contains(&value) {
            self.refuse(path, format!("is {value}; allowed: an integer from {min} to {max}"));
        }
    }

    fn required_tls(&mut self, config: &AgentConfig) {
        let url =
            config.postgres.url.as_deref().and_then(|url| postgres::attached_target(url).ok());
        let disables_ssl = config.postgres.settings.iter().any(|(name, value)| {
            let is_on = ["on", "true", "yes", "1"].iter().any(|on| value.eq_ignore_ascii_case(on));
            name.eq_ignore_ascii_case("ssl") && !is_on
        });
        for (key, disables_tls) in [
            ("router.server_tls", config.router.server_tls == synapsedb_router::ServerTls::Off),
            (
                "postgres.url",
                url.is_some_and(|url| url.tls.mode == synapsedb_pg::tls::SslMode::Disable),
            ),
            ("postgres.settings.ssl", disables_ssl),
        ] {
            if config.tls.required && disables_tls {
                self.refuse(
                    "tls.required",
                    format!("is true, but {key} disables TLS; change one of them"),
                );
            }
        }
    }

    fn members(&mut self, config: &AgentConfig) {
        for (index, member) in config.member.iter().enumerate() {
            let path = format!("member.{index}");
            if NodeId::new(member.id).is_none() {
                let text = format!("has id {}; allowed: 1 to {}", member.id, NodeId::MAX);
                self.refuse(&path, text);
            }
            if config.member[..index].iter().any(|other| other.id == member.id) {
                self.refuse(&path, format!("has the id {} of another member", member.id));
            }
            let addresses =
                [("peers", &member.peers), ("postgres", &member.postgres), ("http", &member.http)];
            for (key, address) in addresses {
                if address.is_empty() {
                    self.refuse(&path, format!("has no `{key}`; set it to host:port"));
                } else if !is_host_port(address) {
                    let text = format!("is \"{address}\"; expected host:port");
                    self.refuse(&format!("{path}.{key}"), text);
                }
            }
        }
        if !config.member.is_empty() && config.node.id > 0 && config.own_member().is_none() {
            let text =
                format!("there is no [[member]] with the id {} of this node", config.node.id);
            self.refuse("member", text);
        }
    }

    /// Checks the apply limits. A lock wait does not indicate a bad row, so the lock timeout must expire before the row
    /// timeout.
    fn apply_limits(&mut self, config: &replication::Config) {
        let (lock_ms, row_ms) = (config.lock_timeout_ms, config.row_timeout_ms);
        self.within("replication.row_timeout_ms", row_ms, 100, 86_400_000);
        self.within("replication.lock_timeout_ms", lock_ms, 10, 86_400_000);
        if lock_ms >= row_ms {
            let text = format!(
                "replication.lock_timeout_ms ({lock_ms}) must be less than replication.row_timeout_ms ({row_ms}): \
                 otherwise a change that waits for a row lock would be quarantined"
            );
            self.refuse("replication.row_timeout_ms", text.clone());
            self.refuse("replication.lock_timeout_ms", text);
        }
        let group_max = synapsedb_core::group::MAX as u64;
        self.within("replication.vote_timeout_ms", config.vote_timeout_ms, 1_000, 3_600_000);
        self.within("replication.apply_group_max", config.apply_group_max as u64, 1, group_max);
        let group_ms = config.apply_group_lock_timeout_ms;
        self.within("replication.apply_group_lock_timeout_ms", group_ms, 1, lock_ms);
        self.within(
            "replication.prefetch_sessions_max",
            config.prefetch_sessions_max as u64,
            0,
            256,
        );
        let workers = config.parallel_apply_workers_max as u64;
        self.within("replication.parallel_apply_workers_max", workers, 0, 64);
    }

    /// Checks the memory limits. The decoding limit and the streaming threshold become `logical_decoding_work_mem`
    /// unless they are zero, so they must be in the range that the server accepts.
    fn replication_memory(&mut self, config: &replication::Config) {
        for (key, bytes) in [
            ("replication.decode_memory_bytes", config.decode_memory_bytes),
            ("replication.streaming_threshold_bytes", config.streaming_threshold_bytes),
        ] {
            if bytes > 0 {
                self.within(key, bytes, 64 << 10, 16 << 30);
            }
        }
        let bytes = config.history_memory_bytes as u64;
        self.within("replication.history_memory_bytes", bytes, 16 << 10, 64 << 30);
    }

    /// Checks the limits for commit outcomes. The outcome of an interrupted commit is queried only for as long as it
    /// can be retained.
    fn outcomes(&mut self, config: &AgentConfig) {
        let (max, keep_ms) = (config.replication.outcomes_max, config.replication.outcomes_keep_ms);
        self.within("replication.outcomes_max", max as u64, 1_000, 10_000_000);
        self.within("replication.outcomes_keep_ms", keep_ms, 90_000, 3_600_000);
        self.within("router.resolve_wait_ms", config.router.resolve_wait_ms, 0, 60_000);
    }

    fn raft(&mut self, config: &raft::Config) {
        let times = [0, config.heartbeat_ms, config.election_min_ms, config.election_max_ms];
        if !times.is_sorted_by(|shorter, longer| shorter < longer) {
            for key in ["raft.heartbeat_ms", "raft.election_min_ms", "raft.election_max_ms"] {
                self.refuse(key, "0 < heartbeat_ms < election_min_ms < election_max_ms must hold");
            }
        }
    }

    fn durability(&mut self, config: &DurabilityConfig) {
        let members = u64::from(config.members);
        self.within("replication.durability.members", members, 0, u64::from(NodeId::SLOTS));
        let (lost, applied) = (config.degrade_after_ms, config.applied_wait_max_ms);
        self.within("replication.durability.degrade_after_ms", lost, 10, 3_600_000);
        self.within("replication.durability.applied_wait_max_ms", applied, 10, 3_600_000);
    }

    /// Checks the TCP timeouts against the ranges that the kernel accepts.
    fn peers(&mut self, config: &peers::Config) {
        self.within("peers.keepalive_ms", config.keepalive_ms, 1_000, 3_600_000);
        let unacknowledged_ms = config.unacknowledged_max_ms;
        self.within("peers.unacknowledged_max_ms", unacknowledged_ms, 100, 3_600_000);
    }

    fn router(&mut self, all: &AgentConfig) {
        let config = &all.router;
        self.read_bounds(all);
        self.split(all);
        if let Err(invalid) = Rules::parse(&config.hba) {
            self.refuse("router.hba", invalid.to_string());
        }
        let nobody = |file: &Path| file.as_os_str().is_empty();
        if config.client_authority().is_some_and(nobody) {
            let text =
                "needs router.tls_client_ca_file, the CA that signs client certificates (PEM)";
            self.refuse("router.client_certificates", text);
        }
        if config.client_authority().is_none() && config.client_revocations().is_some() {
            let text = "needs router.client_certificates = \"allow\" or \"require\": otherwise no client \
                        certificate is requested";
            self.refuse("router.tls_client_crl_file", text);
        }
        match (nobody(&config.tls_cert_file), nobody(&config.tls_key_file)) {
            (false, true) => self.refuse("router.tls_cert_file", "needs router.tls_key_file"),
            (true, false) => self.refuse("router.tls_key_file", "needs router.tls_cert_file"),
            _ => {}
        }
        self.within("router.keepalive_ms", config.keepalive_ms, 1_000, 3_600_000);
        self.within("router.tls_reload_interval_ms", config.tls_reload_interval_ms, 10, 3_600_000);
        for (index, rule) in config.pools.iter().enumerate() {
            if rule.size == Some(0) || (rule.size.is_none() && rule.mode.is_none()) {
                let text = "needs a `mode`, or a `size` of at least 1, or both";
                self.refuse(&format!("router.pools.{index}"), text);
            }
        }
        for (index, pair) in config.certificate_roles.iter().enumerate() {
            if pair.certificate.is_empty() || pair.role.is_empty() {
                let text = "needs `certificate`, a common name, and `role`, the role that it can log in as";
                self.refuse(&format!("router.certificate_roles.{index}"), text);
            }
        }
    }

    /// Checks the settings of the split endpoint, which needs a separate port.
    fn split(&mut self, config: &AgentConfig) {
        const KEY: &str = "router.split_listen";
        let router = &config.router;
        self.within(
            "router.split_names_max_age_ms",
            router.split_names_max_age_ms,
            100,
            86_400_000,
        );
        self.within("router.split_texts_max", router.split_texts_max as u64, 16, 1_000_000);
        let Some(split) = router.split_listen.filter(|split| split.port() != 0) else { return };
        let Ok(tree) = toml::Value::try_from(config) else { return };
        let mut others = vec![("postgres.port".to_owned(), config.postgres.listen.clone())];
        others[0].1 = format!("{}:{}", others[0].1, config.postgres.port);
        for section in ["router", "peers", "http"] {
            let table = tree.get(section).and_then(toml::Value::as_table).into_iter().flatten();
            let keys = table.filter_map(|(key, value)| Some((key, value.as_str()?)));
            others.extend(keys.map(|(key, value)| (format!("{section}.{key}"), value.to_owned())));
        }
        for (key, address) in others.iter().filter(|(key, _)| key != KEY) {
            if clashes(split, address) {
                let text =
                    format!("listens on {split}, which {key} already uses; choose another port");
                self.refuse(KEY, text);
            }
        }
    }

    /// Checks the read limits. A lag limit too short for the measurement interval would exclude nodes at
    /// random.
    fn read_bounds(&mut self, config: &AgentConfig) {
        self.within("router.position_timeout_ms", config.router.position_timeout_ms, 10, 60_000);
        let (lag_ms, probe_ms) =
            (config.router.read_lag_max_ms, config.replication.probe_interval_ms);
        if lag_ms > 0 && lag_ms < probe_ms.saturating_mul(2) {
            let text = format!(
                "is {lag_ms}, less than twice replication.probe_interval_ms ({probe_ms}), the interval at which lag is \
                 measured; set it to at least {}, or to 0 for no limit",
                probe_ms.saturating_mul(2)
            );
            self.refuse("router.read_lag_max_ms", text);
        }
    }

    fn postgres(&mut self, config: &postgres::Config) {
        self.within("postgres.port", u64::from(config.port), 1, 65_535);
        if config.max_connections != 0 {
            self.within("postgres.max_connections", u64::from(config.max_connections), 20, 262_143);
        }
        self.within("postgres.shared_buffers_mb", config.shared_buffers_mb, 1, 1_048_576);
        self.within("postgres.probe_interval_ms", config.probe_interval_ms, 50, 60_000);
        self.within("postgres.probe_timeout_ms", config.probe_timeout_ms, 50, 60_000);
        self.within("postgres.start_timeout_ms", config.start_timeout_ms, 1_000, 3_600_000);
        self.within("postgres.stop_timeout_ms", config.stop_timeout_ms, 100, 3_600_000);
        self.within("postgres.retry_min_ms", config.retry_min_ms, 10, 60_000);
        self.within("postgres.retry_max_ms", config.retry_max_ms, config.retry_min_ms, 600_000);
        match (config.mode, &config.url) {
            (Mode::Attached, None) => {
                let text = "is \"attached\", but there is no postgres.url to attach to; \
                            set it to postgresql://user@host:port/database";
                self.refuse("postgres.mode", text);
            }
            (Mode::Managed, Some(_)) => {
                let text = "is for mode = \"attached\" only; set the mode or remove the url";
                self.refuse("postgres.url", text);
            }
            (Mode::Attached, Some(url)) => {
                if let Err(why) = postgres::attached_target(url) {
                    self.refuse("postgres.url", why.to_string());
                }
            }
            (Mode::Managed, None) => {}
        }
    }
}

/// Rejects non-loopback listen addresses while the role still has the default password.
pub(super) fn public_addresses(config: &AgentConfig, problems: &mut Problems) {
    if config.node.development || !postgres::has_default_password(&config.postgres) {
        return;
    }
    let Ok(tree) = toml::Value::try_from(config) else { return };
    for section in ["postgres", "router", "http"] {
        let Some(table) = tree.get(section).and_then(toml::Value::as_table) else { continue };
        for (key, value) in table {
            let Some(address) = value.as_str() else { continue };
            if !is_listen(key) && (section != "http" || !is_host_port(address)) {
                continue;
            }
            if !is_loopback(address) {
                let text = format!(
                    "listens on {address}, which is reachable over the network, but the role `{}` still has the \
                     default password; create the cluster with POSTGRES_PASSWORD set, or listen on 127.0.0.1",
                    config.postgres.role
                );
                problems.add(Location::File, format!("{section}.{key}"), text);
            }
        }
    }
}

fn is_listen(key: &str) -> bool {
    key == "listen" || key.ends_with("_listen")
}

/// Whether a `host:port` address conflicts with `own`. A host name is assumed to match any address.
fn clashes(own: SocketAddr, address: &str) -> bool {
    let Some((host, port)) = address.rsplit_once(':') else { return false };
    let host = host.trim_start_matches('[').trim_end_matches(']');
    let same = |ip: IpAddr| ip == own.ip() || ip.is_unspecified() || own.ip().is_unspecified();
    port.parse() == Ok(own.port()) && host.parse().map_or(true, same)
}

fn is_host_port(address: &str) -> bool {
    address.rsplit_once(':').is_some_and(|(host, port)| {
        !host.is_empty() && port.parse::<u16>().is_ok_and(|port| port > 0)
    })
}

/// Whether all addresses of a comma-separated list (each with or without a port) are loopback addresses.
fn is_loopback(addresses: &str) -> bool {
    addresses.split(',').map(str::trim).filter(|address| !address.is_empty()).all(|address| {
        if let Ok(address) = address.parse::<SocketAddr>() {
            return address.ip().is_loopback();
        }
        if let Ok(address) = address.parse::<IpAddr>() {
            return address.is_loopback();
        }
        address.rsplit_once(':').map_or(address, |(host, _)| host) == "localhost"
    })
}
