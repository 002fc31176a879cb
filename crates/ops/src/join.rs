//! Adds a node to a running cluster: on the cluster's only host, or on another host with a token.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use synapsedb_cluster::identity::Identity;
use synapsedb_cluster::os::files::remove;
use synapsedb_cluster::os::pid_file::PidFile;
use synapsedb_cluster::runtime::wait::Timeout;
use synapsedb_core::ids::{Incarnation, NodeId};
use synapsedb_core::state::{ClusterState, MemberStatus};
use synapsedb_core::suspect::Soundness;

use crate::client::agents::Agents;
use crate::client::progress::Progress;
use crate::client::wait::ClusterWait;
use crate::config::{AgentConfig, Inheritance};
use crate::layout::{self, AcceptedToken, Cluster, Host, Node};
use crate::operations::current_restore;
use crate::seed_source::{Backup, Seeding, await_active};
use crate::workspace::Workspace;
use crate::{certificates, enrollment, remote_seed, supervisor};

/// How long the supervisor may take to start.
const START_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the source node may take to learn of the new member.
const FETCH_TIMEOUT: Duration = Duration::from_secs(60);

/// The options of a join.
pub struct Join {
    /// The store whose latest backup is copied instead of a running server.
    pub store: Option<synapsedb_backup::Config>,
    /// The timeout of each wait for other nodes.
    pub timeout: Timeout,
    /// The certificate that a CA has issued for the node's signing request.
    pub certificate: Option<PathBuf>,
    /// The zone and priority of the new node.
    pub labels: layout::LabelOptions,
}

/// The options of a join token.
pub struct TokenOptions {
    /// The joining host.
    pub host: Host,
    /// The node to copy. The default is the first node of this host, unless another node has sounder data.
    pub source: Option<NodeId>,
    /// Whether the token omits the node's key and certificate, so that the join writes a signing request.
    pub signing_request: bool,
}

/// Creates the secret token with which another host joins.
pub fn create_token(
    mut cluster: Cluster,
    options: TokenOptions,
    progress: &mut dyn Progress,
) -> Result<String> {
    let TokenOptions { host, source, signing_request } = options;
    ensure!(
        cluster.is_spread(),
        "the nodes of the cluster in {} listen only on localhost, so other hosts cannot join: create a multi-host \
         cluster with `synapsedb up --host` and this host's name or address",
        cluster.data.display()
    );
    ensure!(
        host.server.is_none(),
        "a joining node cannot attach to an existing server: specify only its host"
    );
    host.check_reachable(&cluster.hosts()).context("no token was created")?;
    // A restore does not update a directory that only holds the certificate authority.
    cluster.restored = current_restore(&cluster);
    let state = Agents::new(&cluster).state()?;
    state.check_rotation()?;
    if let Some(source) = source {
        ensure!(
            state.active(source).is_some(),
            "cannot copy node {source}: it is not an active member. No token was created"
        );
        warn_if_unsound(&state, source, progress);
    }
    let has_data = |node: &&Node| cluster.node_dir(node.id).join("secrets").is_dir();
    let local = cluster.here().into_iter().chain(&cluster.nodes).find(has_data);
    let local = local.context("no node of the cluster has its directory on this host")?.id;
    let files = enrollment::tls_config(&cluster, local);
    // Only an agent updates the files in a rotation.
    ensure!(
        !cluster.here().is_empty() || !enrollment::is_outdated(&cluster, &files)?,
        "the cluster no longer uses the CA in {}. Nothing was changed. Create the token on a member",
        cluster.data.display()
    );
    let issuer = if signing_request {
        None
    } else {
        enrollment::token_issuer(&cluster, &state, &files, progress)?
    };
    let node = enrollment::reserve_id(&cluster, state, &host.agent, progress)?;
    let names = std::slice::from_ref(&host.agent);
    let tls = enrollment::tls_files(&cluster, &files, issuer.as_ref(), node, names)?;
    layout::create_token(&cluster, node, host, source, local, tls)
}

impl Join {
    /// Adds a node to a single-host cluster, or resumes an interrupted join. Describes the result.
    pub fn on_this_host(
        &self,
        cluster: &Cluster,
        source: Option<u16>,
        progress: &mut dyn Progress,
    ) -> Result<String> {
        let agents = Agents::new(cluster);
        self.await_earlier_join(cluster, source, progress)?;
        let state = agents.state()?;
        let id = state.unfinished_join().map_or_else(|| unused_id(cluster, &state), Ok)?;
        progress.report(&format!("Adding node {id}"));
        let backup = self.backup(cluster, &state)?;
        let source = backup.as_ref().map(|backup| backup.record.copy.node.get()).or(source);
        let source = agents.source(&state, source, id, progress)?.id;
        warn_if_unsound(&state, source, progress);
        let grown = layout::prepare_node(cluster, id, source, || {
            let files = enrollment::tls_config(cluster, source);
            let issuer = cluster.ca_dir().issuer_of(&files.certificate).ok();
            enrollment::tls_files(cluster, &files, issuer.as_ref(), id, &[])
        })?;
        let node = grown.node(id.get())?;
        self.labels.write(&grown, &[id])?;
        enrollment::require_certificate(&grown, node, self.certificate.as_deref())?;
        let join = || {
            // A node that is catching up has its data already.
            if supervisor::running_agent(&grown, node).is_none() {
                self.copy(&grown, node, source, backup, progress)?;
            }
            layout::save(&grown)?;
            await_active(
                &grown,
                node,
                supervisor::running(&grown).is_some(),
                self.timeout,
                progress,
            )
        };
        join().with_context(|| {
            format!(
                "node {id} has not joined; the other nodes remain available and retain the changes that it needs. Run \
                 `synapsedb node join` to retry, or `synapsedb node part {id}` to cancel the join"
            )
        })
    }

    /// Adds this host to the cluster of a token, and describes the result. `start` launches the supervisor.
    pub fn with_token(
        &self,
        token: &AcceptedToken,
        start: Option<impl FnOnce(&Cluster) -> Result<()>>,
        progress: &mut dyn Progress,
    ) -> Result<String> {
        let (cluster, id) = (&token.cluster, token.node);
        let node = cluster.node(id.get())?;
        let is_seeded = AgentConfig::of_node(&cluster.node_dir(id))?.postgres.data_dir.exists();
        ensure!(
            is_seeded || layout::identity(cluster, id)?.restored == current_restore(cluster),
            "cannot continue this join: the cluster has been restored in the meantime. The cluster is unchanged. \
             Remove {}, and join with a new token",
            cluster.data.display()
        );
        // The supervisor would not start the agent, and the members would retain its changes indefinitely.
        ensure!(
            start.is_none() || node.is_here(),
            "cannot use this token: {} is not an address of this host. The cluster is unchanged. Correct the address \
             or its DNS record, or join with another token and an empty --data directory",
            node.host_name()
        );
        self.labels.write(cluster, &[id])?;
        ensure!(
            is_seeded || !enrollment::is_outdated(cluster, &enrollment::tls_config(cluster, id))?,
            "cannot use this token: the CA has been rotated in the meantime. The cluster is unchanged. Remove {}, and \
             join with a new token",
            cluster.data.display()
        );
        enrollment::require_certificate(cluster, node, self.certificate.as_deref())?;
        if !is_seeded && supervisor::running_agent(cluster, node).is_none() {
            let listeners = AgentConfig::of_node(&cluster.node_dir(node.id))?.listeners();
            check_ports(&listeners, start.is_some(), progress)?;
        }
        let mut current = cluster.clone();
        let admitted =
            (!is_seeded).then(|| self.admit_in_turn(&mut current, token, progress)).transpose()?;
        let cluster = &current;
        let agents = Agents::new(cluster);
        progress.report(&format!("Joining as node {id}"));
        let join = || {
            if let Some((source, backup)) = admitted {
                self.copy(cluster, node, source, backup, progress)?;
            }
            if let Some(start) = start.filter(|_| supervisor::running(cluster).is_none()) {
                start(cluster)?;
                agents.wait(progress, "Starting the agent", START_TIMEOUT, |_| {
                    supervisor::running(cluster)
                        .map(drop)
                        .context("the supervisor is not running yet")
                })?;
            }
            let is_running = supervisor::running(cluster).is_some();
            let message = await_active(cluster, node, is_running, self.timeout, progress)?;
            if is_running {
                certificates::await_shared_key(cluster, node.id, progress);
            }
            anyhow::Ok(message)
        };
        join().with_context(|| {
            format!(
                "node {id} has not joined; the other nodes remain available. Run the same command to retry, or \
                 `synapsedb node part {id}` on another host to cancel the join"
            )
        })
    }

    /// Has the cluster admit the node of a token, and returns its source. Waits for the joins of other hosts first,
    /// because each join needs the agents of all other members.
    fn admit_in_turn(
        &self,
        cluster: &mut Cluster,
        token: &AcceptedToken,
        progress: &mut dyn Progress,
    ) -> Result<(NodeId, Option<Backup>)> {
        let id = token.node;
        let predecessor = |state: &ClusterState| {
            state.unfinished_join().filter(|_| !state.members.contains_key(&id))
        };
        loop {
            let state = update_members(cluster, id)?;
            let (agents, node) = (Agents::new(cluster), cluster.node(id.get())?);
            check_unused(cluster, &state, node)?;
            if let Some(other) = predecessor(&state) {
                let activity = format!("Waiting for node {other}, which is still joining");
                let wait = ClusterWait::new(cluster, self.timeout).including_copy_for(other);
                let waited = agents.wait_with(progress, &activity, wait, |agents| {
                    ensure!(
                        predecessor(&agents.state()?) != Some(other),
                        "nodes join one at a time"
                    );
                    Ok(())
                });
                waited.with_context(|| {
                    format!("the cluster is unchanged. Retry when node {other} has joined or has been removed")
                })?;
                continue;
            }
            agents.await_others(&state, id, self.timeout, progress).context(
                "cannot join while a member is down. The cluster is unchanged. Start that member, or remove it with \
                 `synapsedb node part` on another host, then repeat this command",
            )?;
            let backup = self.backup(cluster, &state)?;
            let source = match &backup {
                Some(backup) => backup.record.copy.node,
                None => token_source(cluster, &state, token, progress)?,
            };
            warn_if_unsound(&state, source, progress);
            match agents.admit(node, &node.first_identity(cluster)) {
                Ok(()) => return update_members(cluster, id).map(|_| (source, backup)),
                Err(_) if agents.state_now().is_some_and(|state| predecessor(&state).is_some()) => {
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Waits for the earlier join of a seeded node, if this command is not meant to resume that join. Without a
    /// supervisor, the earlier command reported success before the node was active.
    fn await_earlier_join(
        &self,
        cluster: &Cluster,
        source: Option<u16>,
        progress: &mut dyn Progress,
    ) -> Result<()> {
        let agents = Agents::new(cluster);
        let is_seeded = |id: &NodeId| !cluster.is_spread() && cluster.node(id.get()).is_ok();
        let Some(id) = agents.state()?.unfinished_join().filter(is_seeded) else { return Ok(()) };
        if supervisor::running(cluster).is_some() && source != Some(id.get()) {
            return Ok(());
        }
        progress.report(&format!("Waiting for node {id}, which is still joining"));
        await_active(cluster, cluster.node(id.get())?, true, self.timeout, progress).map(drop).with_context(|| {
            format!("node {id} is still joining; nothing was changed. Start it, or run `synapsedb node part {id}`")
        })
    }

    fn backup(&self, cluster: &Cluster, state: &ClusterState) -> Result<Option<Backup>> {
        self.store.as_ref().map(|store| Backup::latest(store, cluster, state)).transpose()
    }

    /// Admits the node, and gives it the configuration and the data of its source.
    fn copy(
        &self,
        cluster: &Cluster,
        node: &Node,
        source: NodeId,
        backup: Option<Backup>,
        progress: &mut dyn Progress,
    ) -> Result<()> {
        let (dir, identity) = (cluster.node_dir(node.id), &node.first_identity(cluster));
        // The agent must not start on a partial copy.
        let _lock = PidFile::acquire(&dir.join("agent.pid"))?;
        Agents::new(cluster).admit(node, identity)?;
        let mut inherited = inheritance(cluster, identity, source, progress)?;
        if inherited.remove_archiving() {
            progress.warn(
                "the new node does not inherit archive_mode, archive_command and archive_library, because each server \
                 needs its own archive. Set them in its agent.toml if necessary",
            );
        }
        inherited.install(&dir.join("agent.toml"))?;
        Seeding { cluster, identity, source, backup, earlier: None, timeout: self.timeout }
            .run(progress)
            .map(drop)
    }
}

/// The token's source, or another member if that node is no longer suitable.
fn token_source(
    cluster: &Cluster,
    state: &ClusterState,
    token: &AcceptedToken,
    progress: &mut dyn Progress,
) -> Result<NodeId> {
    let Some(objection) = source_objection(state, token) else { return Ok(token.source) };
    let source = Agents::new(cluster).source(state, None, token.node, progress)?.id;
    if source != token.source {
        progress
            .warn(&format!("node {} is {objection}; copying node {source} instead", token.source));
    }
    Ok(source)
}

/// The reason to copy another node than the token's source, if any.
fn source_objection(state: &ClusterState, token: &AcceptedToken) -> Option<&'static str> {
    if state.active(token.source).is_none() {
        return Some("no longer active");
    }
    let is_sounder = |node| state.soundness(node) < state.soundness(token.source);
    defect(state, token.source)
        .filter(|_| !token.is_source_explicit && state.active_nodes().any(is_sounder))
}

fn defect(state: &ClusterState, node: NodeId) -> Option<&'static str> {
    match state.soundness(node) {
        Soundness::Sound => None,
        Soundness::Suspect => Some("suspect"),
        Soundness::Incomplete => Some("incomplete"),
    }
}

fn warn_if_unsound(state: &ClusterState, source: NodeId, progress: &mut dyn Progress) {
    if let Some(defect) = defect(state, source) {
        progress.warn(&format!(
            "the source, node {source}, is {defect}, and the new node copies its defects; see `synapsedb status`"
        ));
    }
}

/// Fails if a port of the node is in use. If the command does not start the node, the operator can still free the port,
/// or configure another one.
fn check_ports(
    listeners: &[(&str, SocketAddr)],
    must_start: bool,
    progress: &mut dyn Progress,
) -> Result<()> {
    let taken = layout::ports::conflicts(listeners);
    let list = taken.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ");
    ensure!(
        taken.is_empty() || !must_start,
        "cannot join: {list}. The cluster is unchanged. Stop these processes or change the keys in agent.toml, and \
         repeat this command"
    );
    if !taken.is_empty() {
        progress.warn(&format!("{list}. Stop these processes before starting the node"));
    }
    Ok(())
}

/// Fails if the ID of a node that has no data belongs to a member other than that node's own unfinished join.
fn check_unused(cluster: &Cluster, state: &ClusterState, node: &Node) -> Result<()> {
    let id = node.id;
    ensure!(
        state.members.get(&id).is_none_or(|member| {
            member.status == MemberStatus::Joining
                && member.incarnation == Incarnation::FIRST
                && member.uuid == node.uuid.to_string()
        }),
        "cannot use this token: node {id} has already been admitted. The cluster is unchanged. If that node's data \
         is lost, run `synapsedb node part {id}` on a member. Then run `synapsedb down` on this host, delete {}, and \
         join with a new token",
        cluster.node_dir(id).display()
    );
    Ok(())
}

/// Records the membership changes since the token of node `id` was created, and returns the cluster state.
fn update_members(cluster: &mut Cluster, id: NodeId) -> Result<ClusterState> {
    let state = Agents::new(cluster).state().with_context(|| {
        format!(
            "could not reach the cluster. If the hosts in the token are lost, remove {}, and join with a new token",
            cluster.data.display()
        )
    })?;
    ensure!(
        state.members.get(&id).is_none_or(|member| member.status != MemberStatus::Removed),
        "cannot use this token: node {id} was removed. The cluster is unchanged. Remove {}, and join with a new token",
        cluster.data.display()
    );
    if cluster.refresh(&state) {
        layout::write_members(cluster, id)?;
        layout::save(cluster)?;
    }
    Ok(state)
}

/// Chooses the ID of a new node. A restored cluster knows neither the removed nodes nor the unfinished joins, whose
/// directories can still exist.
fn unused_id(cluster: &Cluster, state: &ClusterState) -> Result<NodeId> {
    let mut id = state.next_node_id(Agents::new(cluster).former_nodes(state)?.pop_last())?;
    loop {
        let is_stale = layout::identity(cluster, id)
            .is_ok_and(|identity| identity.restored != cluster.restored);
        if is_stale {
            let config = AgentConfig::of_node(&cluster.node_dir(id))?;
            if !config.postgres.data_dir.exists() && !config.raft.dir.exists() {
                Workspace::of(&config).remove()?;
                return remove(&cluster.node_dir(id)).map(|()| id);
            }
        } else if cluster.node(id.get()).is_err() {
            return Ok(id);
        }
        id = state.next_node_id(Some(id))?;
    }
}

fn inheritance(
    cluster: &Cluster,
    identity: &Identity,
    source: NodeId,
    progress: &mut dyn Progress,
) -> Result<Inheritance> {
    if !cluster.is_spread() {
        return Inheritance::of(&cluster.node_dir(source).join("agent.toml"));
    }
    let config = AgentConfig::of_node(&cluster.node_dir(identity.node))?;
    let (remote, mut fetched) = (remote_seed::Source::open(&config, identity, source)?, None);
    Agents::new(cluster).wait(progress, "Fetching the configuration", FETCH_TIMEOUT, |_| {
        remote.inheritance().map(|inheritance| fetched = inheritance)
    })?;
    fetched.context(
        "the source node runs an older version, which cannot pass on its settings and backup key: \
         upgrade it",
    )
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::collections::BTreeMap;
    use std::net::TcpListener;

    use serde_json::json;
    use synapsedb_core::database::DatabaseId;
    use synapsedb_core::state::{Addresses, Member};
    use synapsedb_core::suspect::Suspicion;
    use uuid::Uuid;

    use super::*;

    impl Progress for Vec<String> {
        fn report(&mut self, _: &str) {}

        fn warn(&mut self, message: &str) {
            self.push(message.to_owned());
        }
    }

    fn id(number: u16) -> NodeId {
        NodeId::new(number).unwrap()
    }

    /// The directory of joining node 3.
    fn cluster(data: &std::path::Path) -> Cluster {
        let ports = json!({
            "postgres": 0, "raft": 0, "gossip": 0, "deadlock": 0, "backup": 0, "peers": 0,
        });
        let nodes = json!([{ "id": 3, "uuid": Uuid::nil(), "ports": ports, "socket_dir": "" }]);
        let file = json!({
            "format": 1, "complete": true, "cluster_id": Uuid::nil(), "name": "test", "read_port": 0, "write_port": 0,
            "default_password": true, "role_verifier": "", "nodes": nodes,
        });
        let mut cluster: Cluster = serde_json::from_value(file).unwrap();
        data.clone_into(&mut cluster.data);
        cluster
    }

    fn member(status: MemberStatus, uuid: Uuid) -> Member {
        Member {
            uuid: uuid.to_string(),
            incarnation: Incarnation::FIRST,
            status,
            addresses: Addresses::default(),
            system_identifier: String::new(),
            postgres_version: 0,
        }
    }

    #[test]
    fn a_suspect_source_is_replaced_unless_it_is_explicit_or_the_best() {
        let (dir, mut state) = (tempfile::tempdir().unwrap(), ClusterState::default());
        let token = |source, is_source_explicit| AcceptedToken {
            cluster: cluster(dir.path()),
            node: id(3),
            source: id(source),
            is_source_explicit,
        };
        let suspicion = Suspicion { cause: String::new(), is_corrupt: false };
        let suspects = BTreeMap::from([(id(1), BTreeMap::from([(DatabaseId::MAIN, suspicion)]))]);
        state.suspects = serde_json::from_value(json!(suspects)).unwrap();
        state.members.insert(id(1), member(MemberStatus::Active, Uuid::nil()));
        assert_eq!(source_objection(&state, &token(1, false)), None);
        assert_eq!(source_objection(&state, &token(2, true)), Some("no longer active"));
        state.members.insert(id(2), member(MemberStatus::Active, Uuid::nil()));
        assert_eq!(source_objection(&state, &token(1, false)), Some("suspect"));
        assert_eq!(source_objection(&state, &token(1, true)), None);
        assert_eq!(source_objection(&state, &token(2, false)), None);
        let mut warnings = Vec::<String>::new();
        for source in [1, 2] {
            warn_if_unsound(&state, id(source), &mut warnings);
        }
        assert_eq!(warnings.len(), 1);
    }

    #[test]
    fn a_port_in_use_prevents_a_join_that_starts_the_node() {
        let listener = TcpListener::bind("127.0.0.2:0").unwrap();
        let (port, mut warnings) = (listener.local_addr().unwrap().port(), Vec::<String>::new());
        let on = |ip: [u8; 4]| [("http.stats", SocketAddr::from((ip, port)))];
        let error = check_ports(&on([0; 4]), true, &mut warnings).unwrap_err();
        assert!(error.to_string().contains(&format!("port {port} (http.stats)")), "{error}");
        check_ports(&on([127, 0, 0, 3]), true, &mut warnings).unwrap();
        check_ports(&on([0; 4]), false, &mut warnings).unwrap();
        assert_eq!(warnings.len(), 1);
    }

    #[test]
    fn a_used_token_only_resumes_its_own_unfinished_join() {
        let (dir, mut state) = (tempfile::tempdir().unwrap(), ClusterState::default());
        let cluster = cluster(dir.path());
        let node = &cluster.nodes[0];
        check_unused(&cluster, &state, node).unwrap();
        state.members.insert(node.id, member(MemberStatus::Joining, node.uuid));
        check_unused(&cluster, &state, node).unwrap();
        for used in
            [member(MemberStatus::Active, node.uuid), member(MemberStatus::Joining, Uuid::new_v4())]
        {
            state.members.insert(node.id, used);
            let error = check_unused(&cluster, &state, node).unwrap_err().to_string();
            assert!(error.contains("node part 3") && error.contains("node-3"), "{error}");
        }
    }
}
