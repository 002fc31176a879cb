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
    /// Spools of lives that have ended, of nodes that were re-seeded or have left: nothing is added to them, and what
    /// they hold may still meet a concurrent write.
    ended: Mutex<BTreeMap<(NodeId, Incarnation), Spool>>,
    /// Spools in which a reader met damage; their fetchers set them aside.
    corrupt: Mutex<BTreeMap<NodeId, SpoolError>>,
    /// The own writer, until the publisher takes it.
    own: Mutex<Option<Writer>>,
    /// What the own spool had seen when it was opened.
    own_vector: VersionVector,
}

impl Spools {
    /// Opens this node's own spool; those of other origins are opened when they are met.
    ///
    /// # Errors
    /// The own spool cannot be read, is corrupt, or belongs to another cluster, node or incarnation.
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

    /// Where they lie.
    pub fn folder(&self) -> &Path {
        &self.dir
    }

    /// Opens the spool of one life of one origin and shows it to readers.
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

    /// Opens what is on the disk of lives that have ended, as the cluster has agreed. One that is damaged is left where
    /// it is.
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

    /// The spools of lives that have ended, by node and life.
    pub fn ended(&self) -> BTreeMap<(NodeId, Incarnation), Spool> {
        self.ended.lock().clone()
    }

    /// Where the spool of one life of one origin lies.
    pub fn path(&self, origin: NodeId, incarnation: Incarnation) -> PathBuf {
        self.dir.join(format!("{origin}-{incarnation}"))
    }

    /// What the own spool had seen when it was opened: up to there, applied transactions were decoded before this
    /// start.
    pub fn own_vector(&self) -> VersionVector {
        self.own_vector.clone()
    }

    /// The publisher's writer, once: a publisher that needs another opens the spool anew.
    pub fn take_own(&self) -> Option<Writer> {
        self.own.lock().take()
    }

    /// A lane has met damage in a spool.
    pub fn mark_corrupt(&self, origin: NodeId, error: SpoolError) {
        self.corrupt.lock().insert(origin, error);
    }

    /// The damage that was met in a spool, once.
    pub fn take_corruption(&self, origin: NodeId) -> Option<SpoolError> {
        self.corrupt.lock().remove(&origin)
    }

    /// Moves a damaged spool of another origin out of the way; nothing of it is used again, and nothing is deleted.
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

    /// All that are open.
    pub fn all(&self) -> BTreeMap<NodeId, (Incarnation, Spool)> {
        self.open.borrow().clone()
    }

    /// The origin has been removed from the cluster, and everybody has applied what it sent.
    pub fn end(&self, origin: NodeId, incarnation: Incarnation) {
        let mut gone = None;
        self.open.send_modify(|open| gone = open.remove(&origin));
        if let Some((_, spool)) = gone {
            self.ended.lock().insert((origin, incarnation), spool);
        }
    }

    /// Everybody has seen what a life that has ended had committed.
    pub fn forget(&self, origin: NodeId, incarnation: Incarnation) {
        self.ended.lock().remove(&(origin, incarnation));
        let dir = self.path(origin, incarnation);
        if let Err(error) = std::fs::remove_dir_all(&dir) {
            tracing::warn!(%origin, "could not remove the spool {} of a former incarnation: {error}", dir.display());
        }
    }

    /// The last transaction of each: what this node can hand on.
    pub fn tails(&self) -> VersionVector {
        let open = self.open.borrow();
        open.iter().map(|(origin, (_, spool))| (*origin, *spool.tail_watch().borrow())).collect()
    }

    /// Of every origin whose spool is open, before where in its WAL all that it has committed is here.
    pub fn tail_ends(&self) -> VersionVector {
        let open = self.open.borrow();
        open.iter().map(|(origin, (_, spool))| (*origin, spool.tail_end())).collect()
    }

    /// Told whenever a spool is opened.
    pub fn watch(&self) -> watch::Receiver<BTreeMap<NodeId, (Incarnation, Spool)>> {
        self.open.subscribe()
    }
}

/// The spools in a directory: whose they are, of which life, and where.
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
