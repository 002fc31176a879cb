//! The router's state for one database. It outlasts the database's components, which stop for commands such as
//! `ALTER DATABASE … RENAME`, and cannot start while the local server is down.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use synapsedb_cluster::shard_service::Catalog;
use synapsedb_core::ids::NodeId;
use synapsedb_pg::sql::effects::Analyzer;

use crate::owner::Owner;

#[derive(Default)]
pub(crate) struct Routing {
    /// Whether the local database has distributed tables, or another node than the primary owns shards.
    pub(crate) is_sharded: AtomicBool,
    /// The catalog with its digest: the local one, or that which another node has returned since.
    pub(crate) analyzed: Mutex<(u64, Arc<Catalog>)>,
    /// Locked while a catalog is analyzed.
    pub(crate) analyzer: Arc<tokio::sync::Mutex<Analyzer>>,
    /// The channels of the router's clients, each of which holds a reference.
    pub(crate) channels: Mutex<BTreeSet<Arc<str>>>,
    /// Whether the channels have yet to be announced.
    pub(crate) must_announce: AtomicBool,
    owners: Mutex<BTreeMap<NodeId, Arc<Owner>>>,
}

impl Routing {
    pub(crate) fn catalog(&self) -> Option<Arc<Catalog>> {
        self.is_sharded.load(Ordering::Acquire).then(|| match self.analyzed.lock().clone() {
            // Any table may be partially stored, so a read must first obtain the catalog of its node.
            (0, _) => Arc::new(Catalog { partial: Some(Arc::default()), ..Catalog::default() }),
            (_, catalog) => catalog,
        })
    }

    /// Makes transactions wait for a catalog, unless one without partially stored tables has been read.
    pub(crate) fn expect_partial_tables(&self) {
        if !self.is_sharded.load(Ordering::Acquire) {
            let analyzed = self.analyzed.lock();
            self.is_sharded
                .fetch_or(analyzed.0 == 0 || analyzed.1.partial.is_some(), Ordering::AcqRel);
        }
    }

    pub(crate) fn owner(&self, node: NodeId) -> Arc<Owner> {
        self.owners.lock().entry(node).or_default().clone()
    }

    pub(crate) fn register(&self, channel: &str) -> Arc<str> {
        let mut channels = self.channels.lock();
        let channel = channels.get(channel).cloned().unwrap_or_else(|| channel.into());
        self.must_announce.fetch_or(channels.insert(channel.clone()), Ordering::AcqRel);
        channel
    }
}
