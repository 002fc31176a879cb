//! Caches each worker's classifications of statements. They are based on the catalog of effects, preferably the
//! primary's, and remain in use while that is validated unless routines have changed.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::hash::{BuildHasher as _, RandomState};
use std::rc::Rc;
use std::sync::Arc;

use anyhow::{Result, anyhow, bail};
use hashlink::LruCache;
use tokio::sync::Mutex;

use super::classify::Classification;
use crate::config::Endpoint;
use crate::route::effect_catalogs::{Snapshot, Staleness};
use crate::route::token::ReadState;
use crate::servers::account::Account;
use crate::servers::connection::{Connection, QueryError};
use crate::servers::isolation::Claim;
use crate::servers::pool::CheckoutError;
use crate::session::worker::Worker;

/// The size limit of a query string whose classification is cached. Longer ones are classified on every use.
const TEXT_BYTES_MAX: usize = 4 * 1024;
/// The maximum number of tracked queries that turned out to write.
const WROTE_MAX: usize = 4_096;

/// The catalogs of all databases that have had clients on the split endpoint.
#[derive(Default)]
pub(crate) struct Catalogs {
    databases: RefCell<HashMap<String, Rc<Catalog>>>,
    stamps: Cell<u64>,
}

impl Catalogs {
    pub(crate) fn of(&self, database: &str) -> Rc<Catalog> {
        let mut databases = self.databases.borrow_mut();
        if !databases.contains_key(database) {
            databases.retain(|_, known| Rc::strong_count(known) > 1);
        }
        Rc::clone(databases.entry(database.to_owned()).or_default())
    }

    fn stamp(&self) -> u64 {
        self.stamps.set(self.stamps.get() + 1);
        self.stamps.get()
    }
}

/// A database.
pub(crate) struct Catalog {
    known: RefCell<Option<Rc<CatalogSnapshot>>>,
    /// Held while the server is queried.
    turn: Mutex<()>,
    /// The hashes of queries that were misclassified as reads. A collision only sends a read to the primary.
    wrote: RefCell<LruCache<u64, ()>>,
    hashes: RandomState,
}

impl Default for Catalog {
    fn default() -> Self {
        Self {
            known: RefCell::default(),
            turn: Mutex::default(),
            wrote: RefCell::new(LruCache::new(WROTE_MAX)),
            hashes: RandomState::new(),
        }
    }
}

/// A database's functions as of one point in time, and the classifications based on them.
pub(crate) struct CatalogSnapshot {
    /// Identifies the snapshot; changes with every load.
    pub(crate) stamp: u64,
    source: Snapshot,
    /// Clients choose the keys, so the hasher must resist collisions.
    texts: RefCell<LruCache<Box<[u8]>, Rc<Classification>, RandomState>>,
}

/// Whether the cached snapshot can be used.
pub(crate) enum Freshness {
    Yes(Rc<CatalogSnapshot>),
    /// The snapshot can be used, but must be reloaded.
    Aging(Rc<CatalogSnapshot>),
    /// There is no snapshot, or it is outdated.
    No,
}

impl Catalog {
    pub(crate) fn fresh(&self, worker: &Worker) -> Freshness {
        let Some(known) = self.known.borrow().clone() else { return Freshness::No };
        if known.source.staleness(&worker.schema) == Staleness::Routines {
            Freshness::No
        } else if known.source.is_due(&worker.schema, worker.catalog_age_max()) {
            Freshness::Aging(known)
        } else {
            Freshness::Yes(known)
        }
    }

    /// The cached snapshot, regardless of its age.
    pub(crate) fn known(&self) -> Option<Rc<CatalogSnapshot>> {
        self.known.borrow().clone()
    }

    /// Classifies a query string, or returns its cached classification.
    pub(crate) fn classify(&self, known: &CatalogSnapshot, text: &[u8]) -> Rc<Classification> {
        if let Some(classification) = known.texts.borrow_mut().get(text) {
            return Rc::clone(classification);
        }
        let wrote = self.wrote.borrow_mut().get(&self.hashes.hash_one(text)).is_some();
        let classification = if wrote {
            Classification::wrote(text)
        } else {
            Classification::of(text, known.source.catalog.names())
        };
        let classification = Rc::new(classification);
        if text.len() <= TEXT_BYTES_MAX {
            known.texts.borrow_mut().insert(text.into(), Rc::clone(&classification));
        }
        classification
    }

    /// Records that a query classified as a read has attempted a write.
    pub(crate) fn wrote(&self, text: &[u8]) {
        self.wrote.borrow_mut().insert(self.hashes.hash_one(text), ());
        if let Some(known) = &*self.known.borrow() {
            let classification = Rc::new(Classification::wrote(text));
            if text.len() <= TEXT_BYTES_MAX {
                known.texts.borrow_mut().insert(text.into(), classification);
            }
        }
    }

    /// Queries a server, unless another caller has done so while this one waited.
    pub(crate) async fn load(self: Rc<Self>, worker: Rc<Worker>, of: CatalogLoader) {
        let outdated = self.known().map(|known| known.stamp);
        let turn = self.turn.lock().await;
        match self.fresh(&worker) {
            Freshness::Yes(_) => return,
            // During a series of DDL, even the newest snapshot is aging.
            Freshness::Aging(known) if Some(known.stamp) != outdated => return,
            Freshness::Aging(_) | Freshness::No => {}
        }
        let before = self.known().map(|known| known.source.clone()).unwrap_or_default();
        // The server rejects a write that an outdated catalog has classified as a read.
        let fallback = Snapshot::new(Arc::clone(&before.catalog), &worker.schema);
        let source = of.ask(&worker).await.unwrap_or_else(|why| {
            tracing::debug!(
                database = of.account.database,
                "could not load the catalog of effects: {why}"
            );
            fallback
        });
        self.store(&worker, source);
        drop(turn);
    }

    /// Like [`Self::load`] on an idle connection. After an error, the snapshot remains outdated.
    pub(crate) async fn load_on(&self, worker: &Worker, database: &str, server: &mut Connection) {
        // Unless DDL has been announced, the snapshot serves the other sessions meanwhile.
        let is_current =
            |it: Rc<CatalogSnapshot>| it.source.staleness(&worker.schema) == Staleness::Current;
        let turn = self.turn.try_lock();
        if turn.is_err() && self.known().is_some_and(is_current) {
            return;
        }
        let catalog = worker.routes.cluster.effects.of(database).on(server.node());
        if catalog.validate(&worker.schema, server, &Default::default()).await.is_ok() {
            self.store(worker, Snapshot::clone(&catalog.snapshot()));
        }
    }

    fn store(&self, worker: &Worker, source: Snapshot) {
        if self.known().is_none_or(|it| it.source.staleness(&worker.schema) == Staleness::Routines)
        {
            self.wrote.borrow_mut().clear();
        }
        let known = CatalogSnapshot {
            stamp: worker.catalogs.stamp(),
            source,
            texts: RefCell::new(LruCache::with_hasher(
                worker.config().split_texts_max,
                RandomState::new(),
            )),
        };
        *self.known.borrow_mut() = Some(Rc::new(known));
    }

    /// Queries a server while the cached snapshot remains in use.
    pub(crate) fn load_in_background(self: &Rc<Self>, worker: &Rc<Worker>, of: CatalogLoader) {
        if self.turn.try_lock().is_ok() {
            worker.servers.events.spawn(Rc::clone(self).load(Rc::clone(worker), of));
        }
    }
}

/// The credentials and settings with which a catalog is loaded.
pub(crate) struct CatalogLoader {
    pub(crate) account: Rc<Account>,
    pub(crate) claim: Claim,
}

impl CatalogLoader {
    /// The primary has the latest definitions; without it, any reader is queried.
    async fn ask(&self, worker: &Rc<Worker>) -> Result<Snapshot> {
        if let Ok(snapshot) = self.ask_at(worker, Endpoint::Write).await {
            return Ok(snapshot);
        }
        self.ask_at(worker, Endpoint::Read).await
    }

    async fn ask_at(&self, worker: &Rc<Worker>, endpoint: Endpoint) -> Result<Snapshot> {
        let address = worker.routes.pick(endpoint, &ReadState::default())?;
        let pool = self.account.pool(&worker.servers, &address);
        let timeout = worker.servers.connect_timeout();
        let (mut server, pool) = match pool.take(&self.claim) {
            Some(server) => (server, pool),
            None => pool.wait_briefly(&self.claim, timeout).await.map_err(|error| match error {
                CheckoutError::Connect(error) => anyhow!(error),
                CheckoutError::Timeout { .. } | CheckoutError::StatementTimeout => {
                    anyhow!("all server connections are in use")
                }
            })?,
        };
        let catalog = worker.routes.cluster.effects.of(&self.account.database).on(address.node);
        match tokio::time::timeout(
            timeout,
            catalog.validate(&worker.schema, &mut server, &Default::default()),
        )
        .await
        {
            Ok(Err(QueryError::Refused(why))) => {
                pool.give_back(server);
                bail!(why);
            }
            Ok(Ok(())) => {
                pool.give_back(server);
                Ok(Snapshot::clone(&catalog.snapshot()))
            }
            Ok(Err(QueryError::Broken(error))) => {
                pool.close(server);
                Err(error.into())
            }
            Err(_) => {
                pool.close(server);
                bail!("no response within {timeout:?}");
            }
        }
    }
}
