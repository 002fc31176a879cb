//! The agent's configuration: one TOML file with a section per component, overridden by the cluster configuration and
//! then by the environment. Errors name the file, line, key and allowed values.
//!
//! Every key has a default, except the keys that identify the agent. An environment variable
//! `SYNAPSEDB_<SECTION>__<KEY>` (for example `SYNAPSEDB_POSTGRES__PORT=5433`) overrides the key.

mod check;
mod document;
pub mod flat;
pub(crate) mod heartbeats;
pub(crate) mod host_rules;
mod inherit;
mod migration;
mod problem;
pub(crate) mod sources;
mod validate;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use synapsedb_backup as backup;
use synapsedb_cluster::config_section::keys;
use synapsedb_cluster::identity::Identity;
use synapsedb_cluster::peers::PeerAddress;
use synapsedb_cluster::{gossip, http, peers, postgres, raft, tls};
use synapsedb_core::configuration::Settings;
use synapsedb_core::durability::{Class, OnLostQuorum};
use synapsedb_core::ids::{Incarnation, NodeId};
use synapsedb_core::zone::{DEFAULT_PRIORITY, Labels};
use synapsedb_ha::failover;
use synapsedb_replication as replication;
use synapsedb_router as router;
use synapsedb_schema::lock as ddl_lock;

use crate::server_control::{self, ServerControl};

pub use inherit::{Inheritance, inherit_from_backup};
pub use problem::{Problem, Problems};
pub(crate) use validate::culprits;
pub use validate::{check_file, validate_for_restart};

use crate::layout::config_cache::{Cache, Copies};
use sources::Sources;

/// The configuration of an agent: its identity, the members, and the limits and addresses of every component.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct AgentConfig {
    /// The cluster settings that this configuration includes.
    #[serde(skip)]
    pub cluster_settings: Settings,
    /// The cluster.
    pub cluster: Cluster,
    /// This node.
    pub node: Node,
    /// All nodes, this one included: one `[[member]]` table each.
    pub member: Vec<Member>,
    /// The local PostgreSQL server.
    pub postgres: postgres::Config,
    /// Connections between agents.
    pub peers: peers::Config,
    /// Certificates.
    pub tls: tls::Config,
    /// Failure detection.
    pub gossip: gossip::Config,
    /// Consensus.
    pub raft: raft::Config,
    /// Replication.
    pub replication: replication::Config,
    /// The read and the write endpoint.
    pub router: router::Config,
    /// Failover.
    pub failover: failover::Config,
    /// The coordination of DDL.
    pub schema: ddl_lock::Config,
    /// Backups.
    pub backup: backup::Config,
    /// The control of an attached server.
    pub operations: server_control::Config,
    /// The HTTP listeners.
    pub http: http::Config,
}

/// `[cluster]`: the identity of the cluster.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Cluster {
    /// The same on all nodes; required.
    pub id: uuid::Uuid,
    /// A display name.
    pub name: String,
}

impl Default for Cluster {
    fn default() -> Self {
        Self { id: uuid::Uuid::nil(), name: "synapsedb".to_owned() }
    }
}

/// `[node]`: the identity of this node.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Node {
    /// 1 to 9999; required.
    pub id: u16,
    /// The directory that holds identity, log, spool and (managed) the database; required.
    pub data_dir: PathBuf,
    /// Development mode: the default password is allowed on non-loopback addresses, and any client of the HTTP ports
    /// has full access.
    pub development: bool,
    /// How long the agent waits for its components to stop, in milliseconds.
    pub stop_timeout_ms: u64,
    /// The size at which a log is rotated.
    pub log_bytes_max: u64,
    /// The number of rotated files that are kept of each log.
    pub log_files_kept: u32,
    /// The zone of the node; empty for none.
    pub zone: String,
    /// Failover prefers the node with the highest value.
    pub priority: u8,
}

impl Node {
    /// The zone and the priority, which were validated when the configuration was read.
    pub(crate) fn labels(&self) -> Labels {
        Labels { zone: self.zone.parse().ok(), priority: self.priority }
    }
}

impl Default for Node {
    fn default() -> Self {
        Self {
            id: 0,
            data_dir: PathBuf::new(),
            development: false,
            stop_timeout_ms: 45_000,
            log_bytes_max: 16 << 20,
            log_files_kept: 5,
            zone: String::new(),
            priority: DEFAULT_PRIORITY,
        }
    }
}

/// `[[member]]`: the addresses of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Member {
    /// 1 to 9999; required.
    pub id: u16,
    /// `host:port` of its agent, TCP for calls and streams, UDP for gossip; required.
    pub peers: String,
    /// `host:port` of its PostgreSQL server, for routers; required.
    pub postgres: String,
    /// `host:port` of its first HTTP listener; required.
    pub http: String,
}

impl AgentConfig {
    /// Reads and checks a file, overridden by the node's copy of the cluster configuration and by the environment.
    ///
    /// # Errors
    /// All problems found, each with its location. Nothing is changed.
    pub fn load(file: &Path) -> Result<Self, Problems> {
        let sources = Sources::read(file)?;
        let (settings, copies) = match sources.node() {
            Some((node, dir)) => {
                let cache = Cache::read(&dir)
                    .map_err(|error| Problems::one(&sources.name, format!("{error:#}")))?;
                (cache.usable(node), cache.copies)
            }
            None => Default::default(),
        };
        Self::combine(&sources, &settings, &copies)
    }

    /// The configuration that a node has with the given cluster settings.
    pub(crate) fn combine(
        sources: &Sources,
        cluster: &Settings,
        copies: &Copies,
    ) -> Result<Self, Problems> {
        let Sources { name, text, environment } = sources;
        let mut config = Self::parse_with(name, text, cluster, environment)?;
        for path in config.shared_files().into_values().filter(|path| !path.exists()) {
            if let Some(copy) = copies.get(path) {
                path.clone_from(copy);
            }
        }
        let mut problems = Problems::new(name);
        check::public_addresses(&config, &mut problems);
        problems.into_result(config)
    }

    /// The loader with which the router reloads `file`. It returns the router's section, and the names of the other
    /// sections that differ from this configuration and therefore require a restart.
    pub fn read_again(&self, file: PathBuf) -> router::ConfigLoader {
        let now = keys(self);
        Box::new(move || {
            let read = Self::load(&file)?;
            let others = keys(&read).into_iter();
            let others =
                others.filter(|(name, said)| name != "router" && now.get(name) != Some(said));
            Ok((read.router, others.map(|(name, _)| name).collect()))
        })
    }

    /// Parses and checks the text of a file called `name`, overridden by `environment` (names with the prefix
    /// `SYNAPSEDB_` and `__` between section and key). Reads nothing else.
    ///
    /// # Errors
    /// All problems found, each with its location.
    pub fn parse(
        name: &str,
        text: &str,
        environment: &[(String, String)],
    ) -> Result<Self, Problems> {
        Self::parse_with(name, text, &Settings::new(), environment)
    }

    fn parse_with(
        name: &str,
        text: &str,
        cluster: &Settings,
        environment: &[(String, String)],
    ) -> Result<Self, Problems> {
        let mut problems = Problems::new(name);
        let variables = document::Variable::place_all(text.len(), cluster, environment);
        let Some((mut config, document)) = document::read(text, &variables, &mut problems) else {
            return Err(problems);
        };
        check::required(&document, &mut problems);
        check::ranges(&config, &document, &mut problems);
        problems.sort();
        config.resolve();
        config.resolve_durability(document.location_of("replication.durability.class").is_some());
        config.cluster_settings.clone_from(cluster);
        problems.into_result(config)
    }

    /// Defaults unset paths to the node's directory, and copies the values that `[postgres]` needs from other sections.
    fn resolve(&mut self) {
        self.postgres.tls = self.tls.clone();
        self.postgres.members = self.member.len() as u32;
        let dir = &self.node.data_dir;
        let own = |path: &mut PathBuf, name: &str| {
            if path.as_os_str().is_empty() {
                *path = dir.join(name);
            }
        };
        own(&mut self.replication.spool_dir, "spool");
        own(&mut self.postgres.log_file, "postgres.log");
        own(&mut self.http.token_file, "secrets/http.token");
        if self.router.server_tls_ca_file == self.tls.ca {
            // The default uses the same file, but also follows changes to that file.
            self.router.server_tls_ca_file = PathBuf::new();
        }
        if self.backup.store.trim().is_empty() {
            self.backup.store = dir.with_file_name(backup::FOLDER).display().to_string();
        }
        if self.postgres.mode == postgres::Mode::Managed {
            own(&mut self.postgres.data_dir, "pgdata");
            own(&mut self.postgres.socket_dir, "run");
            own(&mut self.postgres.password_file, "secrets/agent.password");
        }
    }

    /// Keeps the defaults of `[replication.durability]` from overriding what the operator has chosen with other keys.
    fn resolve_durability(&mut self, is_class_set: bool) {
        let durability = &mut self.replication.durability;
        if self.router.without_majority == router::WithoutMajority::Write {
            // Commits that wait for a quorum would defeat `router.without_majority`.
            durability.endpoint_class = Some(Class::Local);
        }
        if !is_class_set && durability.endpoint_class == Some(Class::Local) {
            durability.class = Class::Local;
        }
        if is_class_set && durability.class > Class::Local || durability.members > 0 {
            durability.on_lost_quorum.get_or_insert(OnLostQuorum::Block);
        }
    }

    /// The configured files with keys and certificates that all nodes need, by configuration key.
    pub(crate) fn shared_files(&mut self) -> BTreeMap<&'static str, &mut PathBuf> {
        let files = [
            ("backup.key_file", self.backup.key_file.as_mut()),
            ("backup.s3_key_file", self.backup.s3_key_file.as_mut()),
            ("router.server_tls_ca_file", Some(&mut self.router.server_tls_ca_file)),
            ("router.tls_cert_file", Some(&mut self.router.tls_cert_file)),
            ("router.tls_key_file", Some(&mut self.router.tls_key_file)),
            ("router.tls_client_ca_file", Some(&mut self.router.tls_client_ca_file)),
            ("router.tls_client_crl_file", Some(&mut self.router.tls_client_crl_file)),
        ];
        let files = files.into_iter().filter_map(|(key, path)| Some((key, path?)));
        files.filter(|(_, path)| !path.as_os_str().is_empty()).collect()
    }

    /// Reads the `agent.toml` in a node's directory.
    pub fn of_node(dir: &Path) -> anyhow::Result<Self> {
        Ok(Self::load(&dir.join("agent.toml"))?)
    }

    /// Reads the configuration of the first node on this host.
    pub fn of_host(cluster: &crate::layout::Cluster) -> anyhow::Result<Self> {
        Self::of_node(&cluster.node_dir(cluster.first_here()?.id))
    }

    /// The TCP addresses on which the agent and a managed server listen, each with its key. Host names are omitted.
    pub(crate) fn listeners(&self) -> Vec<(&'static str, SocketAddr)> {
        let (router, http, server) = (&self.router, &self.http, &self.postgres);
        let mut all = vec![
            ("router.read_listen", router.read_listen),
            ("router.write_listen", router.write_listen),
            ("http.raft", http.raft),
            ("http.gossip", http.gossip),
            ("http.deadlock", http.deadlock),
            ("http.backup", http.backup),
            ("http.stats", http.stats),
        ];
        all.extend(router.split_listen.map(|address| ("router.split_listen", address)));
        all.extend(self.peers.listen.parse().map(|address| ("peers.listen", address)));
        if server.mode == postgres::Mode::Managed {
            let hosts = server.listen.split(',').filter_map(|host| host.trim().parse().ok());
            all.extend(hosts.map(|ip| ("postgres.port", SocketAddr::new(ip, server.port))));
        }
        all
    }

    /// The directory of the CA key on this node's host.
    pub fn ca_dir(&self) -> tls::CaDirectory {
        tls::CaDirectory(self.node.data_dir.with_file_name("ca"))
    }

    /// Opens this cluster's backups.
    pub fn backup_store(&self) -> anyhow::Result<backup::store::Store> {
        Ok(backup::store::Store::open(&self.backup)?.below(&self.cluster.id.to_string()))
    }

    pub(crate) fn server_control(&self) -> ServerControl<'_> {
        ServerControl { server: &self.postgres, commands: &self.operations }
    }

    /// This node's ID, which was validated when the file was read.
    pub fn node_id(&self) -> Option<NodeId> {
        NodeId::new(self.node.id)
    }

    /// The agent addresses of all members, including this node.
    pub fn peer_addresses(&self) -> Vec<PeerAddress> {
        self.member
            .iter()
            .filter_map(|member| {
                let node = NodeId::new(member.id)?;
                Some(PeerAddress { node, address: member.peers.clone() })
            })
            .collect()
    }

    /// The member table of this node.
    pub fn own_member(&self) -> Option<&Member> {
        self.member.iter().find(|member| member.id == self.node.id)
    }

    /// Reads `identity.json` in the node's directory, or creates the file if the directory has neither an identity nor
    /// any other node state.
    ///
    /// # Errors
    /// The file cannot be read or written, or belongs to another cluster or node. Nothing is changed.
    pub fn identity(&self) -> anyhow::Result<Identity> {
        let node = self.node_id().ok_or_else(|| anyhow::anyhow!("node.id is not set"))?;
        let fresh = Identity {
            cluster_id: self.cluster.id,
            node,
            uuid: uuid::Uuid::new_v4(),
            incarnation: Incarnation::FIRST,
            restored: None,
        };
        crate::layout::identity_of(&self.node.data_dir, &fresh)
    }
}

#[cfg(test)]
mod tests;
