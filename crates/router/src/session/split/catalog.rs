//! Caches the functions and views of each database, and the statement classifications based on them. Each worker loads
//! its own copy, preferably from the primary. An expired copy remains in use while it is reloaded.

use std::cell::{Cell, RefCell};
use std::hash::{BuildHasher as _, RandomState};
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, bail};
use hashlink::LruCache;
use synapsedb_pg::sql::reads::{self, FUNCTIONS_SQL, VIEWS_SQL};
use tokio::sync::Mutex;

use super::classify::Classification;
use crate::config::Endpoint;
use crate::route::token::ReadState;
use crate::servers::account::Account;
use crate::servers::baseline::Baseline;
use crate::servers::connection::{Connection, QueryError};
use crate::servers::pool::CheckoutError;
use crate::servers::settings::Settings;
use crate::session::per_database::PerDatabase;
use crate::session::worker::Worker;

/// Longer texts are judged each time, in bytes.
const TEXT_BYTES_MAX: usize = 4 * 1024;
/// Texts that turned out to write are remembered up to this number.
const WROTE_MAX: usize = 4_096;

/// All databases whose clients have come to the split endpoint.
#[derive(Default)]
pub(crate) struct Catalogs {
    databases: PerDatabase<Catalog>,
    stamps: Cell<u64>,
}

impl Catalogs {
    pub(crate) fn of(&self, database: &str) -> Rc<Catalog> {
        self.databases.of(database)
    }

    fn stamp(&self) -> u64 {
        self.stamps.set(self.stamps.get() + 1);
        self.stamps.get()
    }
}

/// A database.
pub(crate) struct Catalog {
    known: RefCell<Option<Rc<CatalogSnapshot>>>,
    /// Who has it asks the server.
    turn: Mutex<()>,
    /// Texts that were taken for reads and wanted to write, by their hashes: to take another text for one of them costs
    /// no more than a read on the primary.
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
    /// Another one whenever it is asked.
    pub(crate) stamp: u64,
    names: reads::Names,
    /// Clients choose the keys, so the hasher must resist collisions.
    texts: RefCell<LruCache<Box<[u8]>, Rc<Classification>, RandomState>>,
    /// The count of changes that had passed before the server was asked.
    definitions: u64,
    since: Instant,
}

/// Whether the cached snapshot can be used.
pub(crate) enum Freshness {
    Yes(Rc<CatalogSnapshot>),
    /// It can, and must be asked anew.
    Aging(Rc<CatalogSnapshot>),
    /// Nothing is known, or it has changed.
    No,
}

impl Catalog {
    pub(crate) fn fresh(&self, worker: &Worker) -> Freshness {
        let Some(known) = self.known.borrow().clone() else { return Freshness::No };
        if known.definitions != worker.schema.routines() {
            return Freshness::No;
        }
        let age_max = Duration::from_millis(worker.config().split_names_max_age_ms);
        if known.since.elapsed() < age_max {
            Freshness::Yes(known)
        } else {
            Freshness::Aging(known)
        }
    }

    /// What is known, as old as it may be.
    pub(crate) fn known(&self) -> Option<Rc<CatalogSnapshot>> {
        self.known.borrow().clone()
    }

    /// Judges a text, or remembers how it was judged.
    pub(crate) fn classify(&self, known: &CatalogSnapshot, text: &[u8]) -> Rc<Classification> {
        if let Some(classification) = known.texts.borrow_mut().get(text) {
            return Rc::clone(classification);
        }
        let wrote = self.wrote.borrow_mut().get(&self.hashes.hash_one(text)).is_some();
        let classification = if wrote {
            Classification::wrote(text)
        } else {
            Classification::of(text, &known.names)
        };
        let classification = Rc::new(classification);
        if text.len() <= TEXT_BYTES_MAX {
            known.texts.borrow_mut().insert(text.into(), Rc::clone(&classification));
        }
        classification
    }

    /// A text that was taken for a read has turned out to write.
    pub(crate) fn wrote(&self, text: &[u8]) {
        self.wrote.borrow_mut().insert(self.hashes.hash_one(text), ());
        if let Some(known) = &*self.known.borrow() {
            let classification = Rc::new(Classification::wrote(text));
            if text.len() <= TEXT_BYTES_MAX {
                known.texts.borrow_mut().insert(text.into(), classification);
            }
        }
    }

    /// Asks a server, unless somebody has by the time that it is our turn.
    pub(crate) async fn load(self: Rc<Self>, worker: Rc<Worker>, of: CatalogLoader) {
        let turn = self.turn.lock().await;
        if matches!(self.fresh(&worker), Freshness::Yes(_)) {
            return;
        }
        let definitions = worker.schema.routines();
        let before = self.known();
        let names = match of.ask(&worker).await {
            Ok(names) => names,
            Err(why) => {
                // By what was known, or by words alone: the server refuses what is judged wrongly.
                let database = &of.account.database;
                tracing::debug!(database, "could not load the function catalog: {why}");
                before.as_ref().map(|known| known.names.clone()).unwrap_or_default()
            }
        };
        if before.as_ref().is_some_and(|known| known.definitions != definitions) {
            self.wrote.borrow_mut().clear();
        }
        let known = CatalogSnapshot {
            stamp: worker.catalogs.stamp(),
            names,
            texts: RefCell::new(LruCache::with_hasher(
                worker.config().split_texts_max,
                RandomState::new(),
            )),
            definitions,
            since: Instant::now(),
        };
        *self.known.borrow_mut() = Some(Rc::new(known));
        drop(turn);
    }

    /// Asks a server while what is known still serves.
    pub(crate) fn load_in_background(self: &Rc<Self>, worker: &Rc<Worker>, of: CatalogLoader) {
        if self.turn.try_lock().is_ok() {
            worker.servers.events.spawn(Rc::clone(self).load(Rc::clone(worker), of));
        }
    }
}

/// The credentials and settings with which a catalog is loaded.
pub(crate) struct CatalogLoader {
    pub(crate) account: Rc<Account>,
    pub(crate) baseline: Rc<Baseline>,
    pub(crate) wanted: Rc<Settings>,
}

impl CatalogLoader {
    /// The primary knows first what is new; without it any reader says what it has.
    async fn ask(&self, worker: &Rc<Worker>) -> Result<reads::Names> {
        if let Ok(names) = self.ask_at(worker, Endpoint::Write).await {
            return Ok(names);
        }
        self.ask_at(worker, Endpoint::Read).await
    }

    async fn ask_at(&self, worker: &Rc<Worker>, endpoint: Endpoint) -> Result<reads::Names> {
        let address = worker.routes.pick(endpoint, &ReadState::default())?;
        let pool = self.account.pool(&worker.servers, &address);
        let patience = Duration::from_millis(worker.config().connect_timeout_ms);
        let mut server = match pool.take(&self.wanted, false) {
            Some(server) => server,
            None => {
                let wanted = (&self.wanted, false);
                pool.wait(&self.baseline, wanted, patience).await.map_err(|error| match error {
                    CheckoutError::Connect(error) => anyhow!(error),
                    CheckoutError::Timeout { .. } => anyhow!("all server connections are in use"),
                })?
            }
        };
        let rows = match tokio::time::timeout(patience, rows(&mut server)).await {
            Ok(Err(QueryError::Refused(why))) => {
                pool.give_back(server);
                bail!(why);
            }
            Ok(Ok(rows)) => {
                pool.give_back(server);
                rows
            }
            Ok(Err(QueryError::Broken(error))) => {
                pool.end();
                return Err(error.into());
            }
            Err(_) => {
                pool.end();
                bail!("no response within {patience:?}");
            }
        };
        // To look at a thousand views takes milliseconds, which the worker's clients need not wait for.
        let made = tokio::task::spawn_blocking(move || names(rows));
        Ok(made.await?)
    }
}

/// The functions, and the views.
type Rows = (Vec<Vec<Option<String>>>, Vec<Vec<Option<String>>>);

async fn rows(server: &mut Connection) -> Result<Rows, QueryError> {
    Ok((server.ask(FUNCTIONS_SQL).await?, server.ask(VIEWS_SQL).await?))
}

fn names((functions, views): Rows) -> reads::Names {
    let mut names = reads::Names::default();
    for row in functions {
        if let [Some(schema), Some(name), Some(is_volatile)] = &row[..] {
            names.add_function(schema, name, is_volatile == "t");
        }
    }
    let views = views.into_iter().filter_map(|row| match <[_; 2]>::try_from(row) {
        Ok([Some(name), Some(definition)]) => Some((name, definition)),
        Ok(_) | Err(_) => None,
    });
    names.add_views(views.collect());
    names
}
