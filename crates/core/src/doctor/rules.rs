//! The rules that turn observations into findings.

use serde::{Deserialize, Serialize};

use super::facts::{BackupFacts, ClusterFacts, NodeFacts, ServerFacts, XidAges};
use crate::certificates::CertificateStatus;
use crate::ids::NodeId;
use Severity::{Critical, Warning};

/// The smallest amount of memory per server. A 4 GB machine reports somewhat less than its nominal size.
const MEMORY_MIN_MB: u64 = 3_600;
/// The connections that the agent and administrators need in addition to the pools.
const SPARE_CONNECTIONS: u64 = 40;
/// The files that an agent of an earlier release needs in addition to its clients' connections.
const SPARE_FILES: u64 = 1_024;
/// The transaction ID age that is critical. PostgreSQL refuses to write at an age of about 2.1 billion.
const XID_AGE_CRITICAL: i64 = 1_500_000_000;
/// How many days before the CA expires a warning is reported. Distributing a new CA to all clients can take months.
const CA_WARNING_DAYS: i64 = 180;
const CA_CRITICAL_DAYS: i64 = 30;

/// The urgency of a finding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// Data can be lost or exposed.
    Critical,
    /// The cluster deviates from a recommendation.
    Warning,
}

/// A deviation from the recommendations for production.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finding {
    /// The urgency.
    pub severity: Severity,
    /// The subject, such as `passwords`.
    pub check: String,
    /// The affected nodes; empty if the finding concerns the cluster.
    pub nodes: Vec<NodeId>,
    /// The problem.
    pub message: String,
    /// The shell command that corrects or investigates the problem. Manual steps are in a comment.
    pub command: String,
}

/// Collects findings, and merges those that several nodes have in common.
struct Report<'a> {
    cluster: &'a ClusterFacts,
    node: Option<NodeId>,
    findings: Vec<Finding>,
}

/// Returns the findings, the most urgent first.
pub fn examine(cluster: &ClusterFacts) -> Vec<Finding> {
    let mut report = Report { cluster, node: None, findings: Vec::new() };
    report.whole_cluster();
    report.zones();
    for (id, error) in &cluster.unreachable {
        report.node = Some(*id);
        report.add(
            Critical,
            "availability",
            &format!("could not check the node: {error}"),
            "synapsedb status",
        );
    }
    for (id, node) in &cluster.nodes {
        report.node = Some(*id);
        report.security(node);
        if let Some(status) = &node.certificates {
            report.certificates(status);
        }
        report.backups(&node.backup);
        report.configuration(node);
        report.host(*id, node);
        for warning in &node.warnings {
            report.add(Warning, "health", warning, "synapsedb status");
        }
        for path in &node.retained_directories {
            let message =
                format!("{path} contains old data, and prevents another automatic reseed");
            let quoted = path.replace('\'', "'\\''");
            let command = format!("du -sh '{quoted}'  # and delete it when it is no longer needed");
            report.add(Warning, "limits", &message, &command);
        }
        for expression in &node.unstable_expressions {
            let command = "synapsedb verify  # and make the expression immutable, or replace it with a trigger";
            report.add(Warning, "schema", expression, command);
        }
        match &node.server {
            Some(server) => {
                report.server(node, server);
                report.wraparound(&server.xid_ages);
                report.memory(*id, node, server);
            }
            None => report.add(
                Critical,
                "availability",
                "could not query PostgreSQL",
                "synapsedb status",
            ),
        }
    }
    report.findings.sort_by(|a, b| (a.severity, &a.check).cmp(&(b.severity, &b.check)));
    report.findings
}

impl Report<'_> {
    fn add(&mut self, severity: Severity, check: &str, message: &str, command: &str) {
        let is_same = |known: &&mut Finding| known.message == message && known.command == command;
        if let Some(known) = self.findings.iter_mut().find(is_same) {
            return known.nodes.extend(self.node);
        }
        let [check, message, command] = [check, message, command].map(str::to_owned);
        self.findings.push(Finding {
            severity,
            check,
            nodes: self.node.into_iter().collect(),
            message,
            command,
        });
    }

    fn members(&self) -> u64 {
        (self.cluster.nodes.len() + self.cluster.unreachable.len()) as u64
    }

    fn servers(&self) -> impl Iterator<Item = &ServerFacts> {
        self.cluster.nodes.values().filter_map(|node| node.server.as_ref())
    }

    fn servers_on_host(&self, server: &ServerFacts) -> u64 {
        self.servers()
            .filter(|other| other.host.is_some() && other.host == server.host)
            .count()
            .max(1) as u64
    }

    fn memory_mb(&self, server: &ServerFacts) -> Option<u64> {
        let share = server.host_memory_mb? / self.servers_on_host(server);
        Some(share.min(server.memory_limit_mb.unwrap_or(u64::MAX)))
    }

    fn certificates(&mut self, status: &CertificateStatus) {
        let days = status.ca_days_left;
        if days < CA_WARNING_DAYS {
            let severity = if days < CA_CRITICAL_DAYS { Critical } else { Warning };
            let message = match days {
                ..0 => "the CA has expired".to_owned(),
                _ => format!("the CA expires in {days} days"),
            };
            let command = match status.is_external {
                true => "synapsedb cert status  # and replace the CA; see docs/certificates.md",
                false => "synapsedb cert rotate",
            };
            self.add(severity, "certificates", &message, command);
        }
        if self.cluster.rotates_ca {
            let command = "synapsedb cert rotate --finish  # when all clients trust the new CA";
            self.add(Warning, "certificates", "a rotation of the CA is unfinished", command);
        } else if !status.is_external && !status.has_ca_key() {
            let message =
                "the host lacks the CA key, so it can neither renew nor issue certificates";
            let command = "synapsedb cert share  # on a host with the key; if it is lost: synapsedb cert rotate";
            self.add(Warning, "certificates", message, command);
        }
    }

    fn whole_cluster(&mut self) {
        if self.members() < 3 {
            let message =
                "a cluster of fewer than three nodes loses its majority when a node fails";
            self.add(
                Critical,
                "availability",
                message,
                "synapsedb node join  # on another host: with --token",
            );
        } else if self.servers().any(|server| self.servers_on_host(server) * 2 >= self.members()) {
            let command = "synapsedb init --data DIR --host HOST1 --host HOST2 --host HOST3  # see docs/deployment.md";
            self.add(
                Warning,
                "availability",
                "the failure of one host leaves no majority of nodes",
                command,
            );
        }
        if self.cluster.paused {
            self.add(Warning, "availability", "automatic failover is paused", "synapsedb resume");
        }
        if let Some(rollback) = &self.cluster.rollback {
            self.add(Warning, "configuration", &rollback.to_string(), "synapsedb config edit");
        }
        let backups: Vec<_> = self.cluster.nodes.values().map(|node| &node.backup).collect();
        if backups.windows(2).any(|pair| pair[0].store != pair[1].store) {
            self.add(
                Critical,
                "backups",
                "the nodes use different backup stores",
                &set("backup.store STORE"),
            );
        }
        if backups.windows(2).any(|pair| pair[0].key != pair[1].key) {
            let command = set("backup.key_file FILE  # the same key on every host");
            self.add(Critical, "backups", "the nodes use different backup keys", &command);
        }
    }

    fn zones(&mut self) {
        let voters = &self.cluster.zones;
        if voters.values().all(Option::is_none) {
            return;
        }
        for (id, zone) in voters {
            self.node = Some(*id);
            let (count, all) =
                (voters.values().filter(|other| *other == zone).count(), voters.len());
            match zone {
                None => {
                    let command = set(&format!("node.zone ZONE --node {id}"));
                    self.add(
                        Warning,
                        "zones",
                        "the node has no zone, unlike other nodes",
                        &command,
                    );
                }
                Some(zone) if count * 2 >= all => {
                    let message = format!(
                        "zone {zone} has {count} of {all} voters, so its failure leaves no majority"
                    );
                    let command =
                        "synapsedb node join --token FILE --zone ZONE  # use at least three zones";
                    self.add(Warning, "zones", &message, command);
                }
                Some(_) => {}
            }
        }
        self.node = None;
    }

    fn security(&mut self, node: &NodeFacts) {
        if node.development {
            let command = "SYNAPSEDB_MODE=production docker-compose up -d  # or remove node.development in agent.toml";
            self.add(
                Critical,
                "passwords",
                "development mode is on, so the HTTP API requires no token",
                command,
            );
        }
        for warning in &node.host_rule_warnings {
            let command = set("router.hba RULES  # see docs/authentication.md");
            self.add(Warning, "access", warning, &command);
        }
        if !node.tls_required {
            self.add(
                Warning,
                "tls",
                "unencrypted connections are accepted",
                &set("tls.required true"),
            );
        }
    }

    fn backups(&mut self, backup: &BackupFacts) {
        let mut add = |severity, message: &str, command: &str| {
            self.add(severity, "backups", message, command)
        };
        let interval = if backup.every_hours == 0 { 24 } else { backup.every_hours };
        match (&backup.error, backup.age_hours) {
            (Some(error), _) => {
                add(
                    Critical,
                    &format!("could not read the backup store: {error}"),
                    "synapsedb config show backup",
                );
            }
            (None, None) => {
                add(Critical, "the backup store contains no backup", "synapsedb backup now")
            }
            (None, Some(hours)) if hours / 2 >= interval => {
                add(
                    Critical,
                    &format!("the newest backup is {hours} hours old"),
                    "synapsedb backup now",
                );
            }
            (None, Some(_)) => match backup.restore_tested {
                None => add(Warning, "no restore has been tested", "synapsedb backup drill"),
                Some(false) => {
                    add(Critical, "the last restore test failed", "synapsedb backup drill")
                }
                Some(true) => {}
            },
        }
        if backup.every_hours == 0 {
            add(Critical, "no backups are scheduled", &set("backup.every_hours 24"));
        }
        if backup.key.is_none() {
            let command =
                set("backup.key_file FILE  # from `openssl rand -hex 32`, copied to every host");
            add(Warning, "backups are not encrypted", &command);
        }
        if backup.on_data_disk {
            let command =
                set("backup.store s3://BUCKET/PREFIX  # or a directory on separate storage");
            add(Warning, "the backup store is on the same file system as the node", &command);
        }
    }

    fn configuration(&mut self, node: &NodeFacts) {
        if node.writes_without_majority {
            let command = set("router.without_majority read");
            self.add(
                Warning,
                "durability",
                "a network partition can cause split-brain writes",
                &command,
            );
        } else if !node.synchronous {
            let command = set("replication.durability.class quorum");
            self.add(
                Warning,
                "durability",
                "a failover can lose acknowledged transactions",
                &command,
            );
        }
        if !node.pending_restart.is_empty() {
            let message = format!("pending restart: {}", node.pending_restart.join(", "));
            self.add(Warning, "configuration", &message, "synapsedb update run");
        }
        for problem in &node.configuration_problems {
            self.add(Warning, "configuration", problem, "synapsedb config show");
        }
    }

    fn host(&mut self, id: NodeId, node: &NodeFacts) {
        let (offset_ms, max_ms) = (self.cluster.clock_offsets_ms.get(&id), node.clock_skew_max_ms);
        if let Some(&offset_ms) = offset_ms.filter(|offset_ms| **offset_ms > max_ms / 5) {
            let message = format!(
                "the clock is {offset_ms} ms off that of the checking node (limit: {max_ms} ms)"
            );
            let severity = if offset_ms > max_ms { Critical } else { Warning };
            self.add(
                severity,
                "clocks",
                &message,
                "sudo timedatectl set-ntp true  # on every host",
            );
        }
        let needed = node.open_files_needed.unwrap_or(node.clients_max.saturating_add(SPARE_FILES));
        if let Some(limit) = node.open_files_max.filter(|limit| *limit < needed) {
            let message = format!(
                "the agent can open {limit} files, but router.clients_max requires {needed}"
            );
            let command = format!(
                "ulimit -n {needed}  # as root, before starting the agent; systemd: LimitNOFILE; Compose: ulimits"
            );
            self.add(Warning, "limits", &message, &command);
        }
        if let Some(percent) = node.disk_free_percent.filter(|percent| *percent < 15) {
            let message = format!("only {percent}% of the node's file system is free");
            let severity = if percent < 5 { Critical } else { Warning };
            self.add(
                severity,
                "limits",
                &message,
                "df -h  # free space or enlarge the file system",
            );
        }
    }

    fn server(&mut self, node: &NodeFacts, server: &ServerFacts) {
        if let Some(role) = &server.default_password_role {
            let quoted = role.replace('"', "\"\"").replace('\'', "'\\''");
            let command = format!("synapsedb psql --admin -c '\\password \"{quoted}\"'");
            self.add(
                Critical,
                "passwords",
                &format!("role \"{role}\" has the default password"),
                &command,
            );
        }
        if server.trusts_network {
            let command = "synapsedb psql --admin -c 'TABLE pg_hba_file_rules'  # replace trust with scram-sha-256";
            self.add(
                Critical,
                "passwords",
                "pg_hba.conf admits remote clients without a password",
                command,
            );
        }
        for name in &server.disabled_safeguards {
            self.add(
                Critical,
                "durability",
                &format!("{name} is off"),
                &set(&format!("{name} on")),
            );
        }
        let needed =
            node.pool_size.saturating_mul(self.members()).saturating_add(SPARE_CONNECTIONS);
        if server.max_connections < needed {
            let message = format!(
                "max_connections is {}, but the agents and their pools for one role can need {needed}",
                server.max_connections
            );
            self.add(Warning, "limits", &message, &set(&format!("max_connections {needed}")));
        }
    }

    fn wraparound(&mut self, ages: &XidAges) {
        let XidAges { database, database_age, slot_age, freeze_max_age, .. } = ages;
        if *database_age > freeze_max_age.saturating_mul(2).min(XID_AGE_CRITICAL) {
            let message = format!(
                "the oldest unfrozen transaction ID in database \"{database}\" is {database_age} transactions old \
                 (autovacuum_freeze_max_age is {freeze_max_age})"
            );
            let severity = if *database_age > XID_AGE_CRITICAL { Critical } else { Warning };
            let command = "vacuumdb --all  # on the node's own port, after ending old transactions";
            self.add(severity, "wraparound", &message, command);
        }
        if let Some(slot) = &ages.slot
            && *slot_age > XID_AGE_CRITICAL.min(*freeze_max_age)
        {
            let message = format!(
                "replication slot \"{slot}\" prevents freezing: its transaction ID is {slot_age} transactions old"
            );
            let command = match slot.starts_with("synapsedb_") {
                true => "synapsedb status  # and end old transactions; do not drop the slot",
                false => {
                    "psql -c 'TABLE pg_replication_slots'  # on the node's own port; consume or drop the slot"
                }
            };
            self.add(Warning, "wraparound", &message, command);
        }
    }

    fn memory(&mut self, id: NodeId, node: &NodeFacts, server: &ServerFacts) {
        let Some(memory) = self.memory_mb(server) else {
            return self.add(
                Warning,
                "memory",
                "could not determine the server's memory",
                "free -m",
            );
        };
        if memory < MEMORY_MIN_MB {
            let message =
                format!("the server has {memory} MB of memory; production requires 4 GB per node");
            self.add(
                Warning,
                "memory",
                &message,
                "free -m  # add memory, or raise the container's limit",
            );
        }
        let is_uniform = self.servers().all(|other| self.memory_mb(other) == Some(memory));
        let scope = if is_uniform { String::new() } else { format!(" --node {id}") };
        let sessions =
            node.pool_size.saturating_mul(self.members()).min(server.max_connections).max(1);
        let per_session = (memory / sessions).max(4);
        for (name, value, acceptable, advised) in [
            ("shared_buffers", server.shared_buffers_mb, memory / 8..=memory / 2, memory / 4),
            (
                "effective_cache_size",
                server.effective_cache_mb,
                memory / 3..=memory,
                memory / 4 * 3,
            ),
            ("work_mem", server.work_mem_mb, 0..=per_session, per_session / 4),
        ] {
            if !acceptable.contains(&value) {
                let size = if value < advised { "low" } else { "high" };
                let message = format!(
                    "{name} is {value} MB, too {size} for the server's {memory} MB of memory"
                );
                self.add(Warning, "memory", &message, &set(&format!("{name} {advised}MB{scope}")));
            }
        }
    }
}

fn set(arguments: &str) -> String {
    format!("synapsedb config set {arguments}")
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn an_expiring_ca_and_a_missing_ca_key_are_reported() {
        let severities = |ca_days_left, is_external| {
            let mut cluster = production();
            let status = CertificateStatus { ca_days_left, is_external, ..Default::default() };
            cluster.nodes.values_mut().for_each(|node| node.certificates = Some(status.clone()));
            let findings = examine(&cluster).into_iter().filter(|it| it.check == "certificates");
            findings.map(|finding| finding.severity).collect::<Vec<_>>()
        };
        assert!(severities(180, true).is_empty());
        assert_eq!(severities(179, true), [Warning]);
        assert_eq!(severities(-1, false), [Critical, Warning]);
    }

    /// Three hosts with the production settings of the deployment guide.
    fn production() -> ClusterFacts {
        let node = |id: NodeId| NodeFacts {
            tls_required: true,
            synchronous: true,
            pool_size: 20,
            clock_skew_max_ms: 500,
            server: Some(ServerFacts {
                host: Some(id.to_string()),
                host_memory_mb: Some(16_384),
                shared_buffers_mb: 4_096,
                effective_cache_mb: 12_288,
                work_mem_mb: 64,
                max_connections: 500,
                ..ServerFacts::default()
            }),
            backup: BackupFacts {
                key: Some("key".to_owned()),
                every_hours: 24,
                age_hours: Some(25),
                restore_tested: Some(true),
                ..BackupFacts::default()
            },
            ..NodeFacts::default()
        };
        let nodes = (1..=3).filter_map(NodeId::new).map(|id| (id, node(id))).collect();
        ClusterFacts { nodes, ..ClusterFacts::default() }
    }

    #[test]
    fn the_recommended_setup_has_no_findings() {
        assert_eq!(examine(&production()), []);
    }

    #[test]
    fn a_zone_with_half_of_the_voters_and_a_missing_zone_are_reported() {
        let reported = |names: &str| -> Vec<u16> {
            let zones = names.split(',').map(|name| name.parse().ok());
            let zones = (1..=9).filter_map(NodeId::new).zip(zones).collect();
            let findings = examine(&ClusterFacts { zones, ..production() });
            findings.into_iter().flat_map(|found| found.nodes).map(NodeId::get).collect()
        };
        for names in [",,", "a,b,c", "a,a,b,b,c"] {
            assert!(reported(names).is_empty(), "{names}");
        }
        assert_eq!(reported("a,b,a,c"), [1, 3]);
        assert_eq!(reported("a,,c"), [2]);
    }

    #[test]
    fn transaction_id_age_is_judged_against_the_freeze_age() {
        let severities = |millions: [i64; 3]| {
            let [database_age, slot_age, freeze_max_age] = millions.map(|age| age * 1_000_000);
            let (mut cluster, slot) = (production(), Some("stale".to_owned()));
            cluster.nodes.values_mut().next().unwrap().server.as_mut().unwrap().xid_ages =
                XidAges {
                    database: "shop".to_owned(),
                    database_age,
                    slot,
                    slot_age,
                    freeze_max_age,
                };
            examine(&cluster).iter().map(|found| found.severity).collect::<Vec<_>>()
        };
        assert_eq!(severities([400, 200, 200]), []);
        assert_eq!(severities([401, 0, 200]), [Warning]);
        assert_eq!(severities([201, 201, 200]), [Warning]);
        assert_eq!(severities([1_501, 1_501, 2_000]), [Critical, Warning]);
    }

    #[test]
    fn each_finding_suggests_a_command() {
        let (mut cluster, id) = (production(), NodeId::new(2).unwrap());
        cluster.nodes.values_mut().for_each(|node| node.tls_required = false);
        cluster.clock_offsets_ms.insert(id, 600);
        let node = cluster.nodes.get_mut(&id).unwrap();
        node.backup.age_hours = Some(48);
        node.open_files_max = Some(256);
        node.server.as_mut().unwrap().memory_limit_mb = Some(8_192);
        let findings = examine(&cluster);
        let commands: Vec<_> =
            findings.iter().map(|found| found.command.split("  #").next().unwrap()).collect();
        let expected = [
            "synapsedb backup now",
            "sudo timedatectl set-ntp true",
            "ulimit -n 1024",
            "synapsedb config set effective_cache_size 6144MB --node 2",
            "synapsedb config set tls.required true",
        ];
        assert_eq!(commands, expected);
        assert_eq!(findings[4].nodes.len(), 3);
    }
}
