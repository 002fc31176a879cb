//! Adds a node to a running cluster: on the cluster's only host, or on another host with a token.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use synapsedb_cluster::identity::Identity;
use synapsedb_cluster::os::files::remove;
use synapsedb_cluster::os::pid_file::PidFile;
use synapsedb_cluster::runtime::wait::Timeout;
use synapsedb_core::ids::NodeId;
use synapsedb_core::state::{ClusterState, MemberStatus};

use crate::client::agents::Agents;
use crate::client::progress::Progress;
use crate::client::wait::ClusterWait;
use crate::config::{AgentConfig, Inheritance};
use crate::layout::{self, AcceptedToken, Cluster, Host, Node};
use crate::operations::current_restore;
use crate::seed_source::{Backup, Seeding, await_active};
use crate::workspace::Workspace;
use crate::{enrollment, remote_seed, supervisor};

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
    /// The node to copy. The default is the first node of this host.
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
    layout::create_token(&cluster, node, host, source.unwrap_or(local), local, tls)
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
            await_active(
                cluster,
                node,
                supervisor::running(cluster).is_some(),
                self.timeout,
                progress,
            )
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
            match agents.admit(node, &node.first_identity(cluster)) {
                Ok(()) => return update_members(cluster, id).map(|_| (source, backup)),
                Err(_) if agents.state_now().is_some_and(|state| predecessor(&state).is_some()) => {
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Waits for a seeded node whose join this command is not meant to resume. Without a supervisor, the earlier
    /// command has reported success before the node was active.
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

/// The token's source, or another member if that node is no longer active.
fn token_source(
    cluster: &Cluster,
    state: &ClusterState,
    token: &AcceptedToken,
    progress: &mut dyn Progress,
) -> Result<NodeId> {
    if state.active(token.source).is_some() {
        return Ok(token.source);
    }
    let source = Agents::new(cluster).source(state, None, token.node, progress)?.id;
    progress
        .warn(&format!("node {} is no longer active; copying node {source} instead", token.source));
    Ok(source)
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

/// A restored cluster knows neither the removed nodes nor the unfinished joins, whose directories can still exist.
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
