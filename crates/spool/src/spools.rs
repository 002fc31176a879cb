//! The spools of this node: its own, one for each remote origin, and those of former incarnations.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use parking_lot::Mutex;
use synapsedb_cluster::identity::Identity;
use synapsedb_core::ids::{Incarnation, NodeId};
use synapsedb_core::lsn::Lsn;
use synapsedb_core::state::{ClusterState, MemberStatus};
use synapsedb_core::version::VersionVector;
use tokio::sync::watch;

use super::{Config, Spool, SpoolError, SpoolId, Writer, recovery};

/// The open spools, for readers; writers belong to the publisher and the fetchers.
pub struct Spools {
    dir: PathBuf,
    limits: Config,
    identity: Identity,
    open: watch::Sender<BTreeMap<NodeId, (Incarnation, Spool)>>,
    /// The spools of former incarnations, of reseeded or removed nodes. They no longer grow, but their writes may still
    /// conflict with a concurrent write.
    ended: Mutex<BTreeMap<(NodeId, Incarnation), Spool>>,
    /// The spools in which a reader found corruption; their fetchers set them aside.
    corrupt: Mutex<BTreeMap<NodeId, SpoolError>>,
    /// The local writer, until the publisher takes it.
    own: Mutex<Option<Writer>>,
    /// The version vector of the local spool when it was opened.
    own_vector: VersionVector,
}

impl Spools {
    /// Opens the local spool. Those of other origins are opened on demand.
    ///
    /// # Errors
    /// The local spool cannot be read, is corrupt, or belongs to another cluster, node or incarnation.
    pub fn new(dir: &Path, limits: Config, identity: &Identity) -> Result<Self> {
        let mut spools = Self {
            dir: dir.to_owned(),
            limits,
            identity: identity.clone(),
            open: watch::Sender::new(BTreeMap::new()),
            ended: Mutex::default(),
            corrupt: Mutex::default(),
            own: Mutex::new(None),
            own_vector: VersionVector::new(),
        };
        let writer = spools.open(identity.node, identity.incarnation)?;
        spools.own_vector = writer.tail().vector;
        *spools.own.lock() = Some(writer);
        Ok(spools)
    }

    /// The directory of the spools.
    pub fn folder(&self) -> &Path {
        &self.dir
    }

    /// Opens the spool of one incarnation of one origin, and makes it available to readers.
    ///
    /// # Errors
    /// As [`recovery::open`].
    pub fn open(&self, origin: NodeId, incarnation: Incarnation) -> Result<Writer> {
        let dir = self.path(origin, incarnation);
        let id = SpoolId { cluster: self.identity.cluster_id, origin, incarnation };
        let (writer, spool) = recovery::open(&dir, id, self.limits)?;
        let mut before = None;
        self.open.send_modify(|open| before = open.insert(origin, (incarnation, spool)));
        if let Some((life, spool)) = before.filter(|(life, _)| *life < incarnation) {
            self.ended.lock().insert((origin, life), spool);
        }
        Ok(writer)
    }

    /// Opens the spools of the incarnations that the cluster has recorded as ended. A corrupt spool is left in place.
    ///
    /// # Errors
    /// The directory cannot be listed.
    pub fn open_ended(&self, state: &ClusterState) -> Result<()> {
        let open = self.open.borrow().clone();
        for (origin, incarnation, dir) in list_incarnations(&self.dir)? {
            let life = (origin, incarnation);
            let known = open.get(&origin).is_some_and(|(open, _)| *open == incarnation);
            if known || !self.has_ended(state, life) || self.ended.lock().contains_key(&life) {
                continue;
            }
            let id = SpoolId { cluster: self.identity.cluster_id, origin, incarnation };
            match recovery::open(&dir, id, self.limits) {
                Ok((_writer, spool)) => drop(self.ended.lock().insert(life, spool)),
                Err(error) => {
                    tracing::error!(%origin, "could not open the spool of a former incarnation; its last deletes \
                        are missing from the conflict history: {error}")
                }
            }
        }
        Ok(())
    }

    fn has_ended(&self, state: &ClusterState, (node, life): (NodeId, Incarnation)) -> bool {
        if node == self.identity.node {
            return life < self.identity.incarnation;
        }
        state.members.get(&node).is_some_and(|member| {
            member.status == MemberStatus::Removed || life < member.incarnation
        })
    }

    /// The spools of former incarnations, by node and incarnation.
    pub fn ended(&self) -> BTreeMap<(NodeId, Incarnation), Spool> {
        self.ended.lock().clone()
    }

    /// The directory of the spool of one incarnation of one origin.
    pub fn path(&self, origin: NodeId, incarnation: Incarnation) -> PathBuf {
        self.dir.join(format!("{origin}-{incarnation}"))
    }

    /// The version vector of the local spool when it was opened. It covers the applied transactions that were decoded
    /// before the agent started.
    pub fn own_vector(&self) -> VersionVector {
        self.own_vector.clone()
    }

    /// Takes the publisher's writer. A publisher that needs another must reopen the spool.
    pub fn take_own(&self) -> Option<Writer> {
        self.own.lock().take()
    }

    /// Records that an apply worker has found corruption in a spool.
    pub fn mark_corrupt(&self, origin: NodeId, error: SpoolError) {
        self.corrupt.lock().insert(origin, error);
    }

    /// Takes the corruption report of a spool.
    pub fn take_corruption(&self, origin: NodeId) -> Option<SpoolError> {
        self.corrupt.lock().remove(&origin)
    }

    /// Renames a corrupt spool of another origin. It is neither used again nor deleted.
    ///
    /// # Errors
    /// The directory cannot be renamed.
    pub fn set_aside(&self, origin: NodeId, incarnation: Incarnation) -> Result<()> {
        let dir = self.path(origin, incarnation);
        let aside = dir.with_extension(format!("corrupt-{}", uuid::Uuid::new_v4().simple()));
        tracing::error!(%origin, "the spool {} is corrupt; renaming it to {} and fetching its transactions again",
            dir.display(), aside.display());
        std::fs::rename(&dir, &aside)
            .with_context(|| format!("could not rename {} to {}", dir.display(), aside.display()))
    }

    /// The spool of an origin, if it is open.
    pub fn get(&self, origin: NodeId) -> Option<(Incarnation, Spool)> {
        self.open.borrow().get(&origin).cloned()
    }

    /// A value that changes while the transactions of `origin` through `lsn` are being appended, and not afterward.
    pub fn progress_toward(&self, origin: NodeId, lsn: Lsn) -> Option<u64> {
        let (_, spool) = self.get(origin)?;
        let tail = *spool.tail_watch().borrow();
        (tail < lsn).then(|| spool.bytes())
    }

    /// All open spools.
    pub fn all(&self) -> BTreeMap<NodeId, (Incarnation, Spool)> {
        self.open.borrow().clone()
    }

    /// Marks the spool of a removed origin as ended, once all members have applied its transactions.
    pub fn end(&self, origin: NodeId, incarnation: Incarnation) {
        let mut gone = None;
        self.open.send_modify(|open| gone = open.remove(&origin));
        if let Some((_, spool)) = gone {
            self.ended.lock().insert((origin, incarnation), spool);
        }
    }

    /// Removes the spool of a former incarnation, whose transactions all members have seen.
    pub fn forget(&self, origin: NodeId, incarnation: Incarnation) {
        self.ended.lock().remove(&(origin, incarnation));
        let dir = self.path(origin, incarnation);
        if let Err(error) = std::fs::remove_dir_all(&dir) {
            tracing::warn!(%origin, "could not remove the spool {} of a former incarnation: {error}", dir.display());
        }
    }

    /// The last transaction of each spool, up to which this node can forward it.
    pub fn tails(&self) -> VersionVector {
        let open = self.open.borrow();
        open.iter().map(|(origin, (_, spool))| (*origin, *spool.tail_watch().borrow())).collect()
    }

    /// For every open spool, the position in its origin's WAL before which it has all commits.
    pub fn tail_ends(&self) -> VersionVector {
        let open = self.open.borrow();
        open.iter().map(|(origin, (_, spool))| (*origin, spool.tail_end())).collect()
    }

    /// Notified whenever a spool is opened.
    pub fn watch(&self) -> watch::Receiver<BTreeMap<NodeId, (Incarnation, Spool)>> {
        self.open.subscribe()
    }
}

/// The origin, incarnation and path of each spool in a directory.
///
/// # Errors
/// The directory cannot be listed.
pub fn list_incarnations(dir: &Path) -> Result<Vec<(NodeId, Incarnation, PathBuf)>> {
    let entries = std::fs::read_dir(dir)
        .with_context(|| format!("could not list directory {}", dir.display()))?;
    let mut lives = Vec::new();
    for entry in entries {
        let path =
            entry.with_context(|| format!("could not list directory {}", dir.display()))?.path();
        let name =
            path.file_name().and_then(|name| name.to_str()).and_then(|name| name.split_once('-'));
        let life = name
            .and_then(|(node, life)| Some((node.parse().ok()?, Incarnation(life.parse().ok()?))));
        lives.extend(life.map(|(node, life)| (node, life, path)));
    }
    lives.sort();
    Ok(lives)
}
