//! Caches the catalog of effects for all workers. It is kept per database and node, because nodes apply DDL at
//! different times.
//!
//! A catalog is validated when DDL has been announced, or when it has reached its maximum age. Validation compares a
//! fingerprint. Only if that differs are the definitions read, and analyzed on another thread.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use arc_swap::{ArcSwap, Guard};
use parking_lot::Mutex;
use synapsedb_core::ids::NodeId;
use synapsedb_pg::sql::effects::{Analyzer, Catalog, DEFINITIONS_SQL, FINGERPRINT_SQL};
use tokio_util::sync::CancellationToken;

use super::schema_version::SchemaVersion;
use crate::servers::connection::{Connection, QueryError, Rejection};

/// How long after its last login the catalogs of a database without sessions are retained.
const RETENTION: Duration = Duration::from_secs(600);
const LOCK_NOT_AVAILABLE: &str = "55P03";
/// How long to wait before repeating a validation that the server has rejected.
pub(crate) const RETRY_AFTER: Duration = Duration::from_secs(5);
/// The maximum number of names that are known not to be in a catalog.
const ABSENT_MAX: usize = 10_000;

/// The catalogs of all databases, each with the time of its last login.
#[derive(Default)]
pub(crate) struct EffectCatalogs(Mutex<HashMap<String, (Instant, Arc<DatabaseCatalogs>)>>);

/// The catalogs of one database.
#[derive(Default)]
pub(crate) struct DatabaseCatalogs {
    nodes: Mutex<BTreeMap<NodeId, Arc<NodeCatalog>>>,
    analyzer: Arc<Mutex<Analyzer>>,
}

/// The catalog of a database on one node.
#[derive(Default)]
pub(crate) struct NodeCatalog {
    snapshot: ArcSwap<Snapshot>,
    /// Locked during a validation.
    fingerprint: tokio::sync::Mutex<Option<String>>,
    /// When a validation last timed out. Otherwise, each session would wait for the same lock in turn.
    timed_out: Mutex<Option<Instant>>,
    /// Names that look like functions or permanent tables, but are known not to be in the catalog.
    absent: Mutex<HashSet<Arc<str>>>,
    analyzer: Arc<Mutex<Analyzer>>,
}

/// A catalog and its last validation.
#[derive(Clone, Default)]
pub(crate) struct Snapshot {
    pub(crate) catalog: Arc<Catalog>,
    /// The start of the validation, and the versions of the routines and of the relations at that time.
    validated: Option<(Instant, u64, u64)>,
}

/// The changes that may have occurred since a validation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Staleness {
    Current,
    /// Defaults, constraints or partitions have changed, which affects only writes.
    Relations,
    Routines,
}

impl EffectCatalogs {
    pub(crate) fn of(&self, database: &str) -> Arc<DatabaseCatalogs> {
        let (mut databases, now) = (self.0.lock(), Instant::now());
        let catalogs = databases.remove(database).map(|(_, known)| known).unwrap_or_default();
        databases.retain(|_, (used, it)| Arc::strong_count(it) > 1 || now - *used < RETENTION);
        databases.insert(database.to_owned(), (now, Arc::clone(&catalogs)));
        catalogs
    }
}

impl DatabaseCatalogs {
    pub(crate) fn on(&self, node: NodeId) -> Arc<NodeCatalog> {
        let new = || {
            Arc::new(NodeCatalog { analyzer: Arc::clone(&self.analyzer), ..NodeCatalog::default() })
        };
        Arc::clone(self.nodes.lock().entry(node).or_insert_with(new))
    }
}

impl Snapshot {
    /// A snapshot that counts as validated now.
    pub(crate) fn new(catalog: Arc<Catalog>, schema: &SchemaVersion) -> Self {
        Self { catalog, validated: Some((Instant::now(), schema.routines(), schema.relations())) }
    }

    pub(crate) fn staleness(&self, schema: &SchemaVersion) -> Staleness {
        match self.validated.filter(|(_, routines, _)| *routines == schema.routines()) {
            None => Staleness::Routines,
            Some((.., relations)) if relations != schema.relations() => Staleness::Relations,
            Some(_) => Staleness::Current,
        }
    }

    /// Whether the catalog must be validated.
    pub(crate) fn is_due(&self, schema: &SchemaVersion, age_max: Duration) -> bool {
        self.staleness(schema) != Staleness::Current
            || self.validated.is_none_or(|(at, ..)| at.elapsed() >= age_max)
    }
}

impl NodeCatalog {
    pub(crate) fn snapshot(&self) -> Guard<Arc<Snapshot>> {
        self.snapshot.load()
    }

    pub(crate) fn is_validating(&self) -> bool {
        self.fingerprint.try_lock().is_err()
    }

    pub(crate) fn is_absent(&self, name: &str) -> bool {
        self.absent.lock().contains(name)
    }

    pub(crate) fn note_absent(&self, name: Arc<str>) {
        let mut absent = self.absent.lock();
        if absent.len() >= ABSENT_MAX {
            absent.clear();
        }
        absent.insert(name);
    }

    /// Brings the catalog up to date on a connection that is outside a transaction. Concurrent callers share the work.
    ///
    /// # Errors
    /// The connection was lost, or the server's error.
    pub(crate) async fn validate(
        &self,
        schema: &SchemaVersion,
        server: &mut Connection,
        cancel: &CancellationToken,
    ) -> Result<(), QueryError> {
        let requested = Instant::now();
        let turn = cancel.run_until_cancelled(self.fingerprint.lock());
        let locked =
            server.unless_failed(async |_| turn.await).await.map_err(QueryError::Broken)?;
        let mut known = locked.ok_or_else(|| refused("57014", "the request was canceled"))?;
        let previous = self.snapshot.load_full();
        if previous.validated.is_some_and(|(at, ..)| at > requested) {
            return Ok(());
        }
        if self.timed_out.lock().is_some_and(|at| at.elapsed() < RETRY_AFTER) {
            return Err(refused(LOCK_NOT_AVAILABLE, "a recent attempt has timed out"));
        }
        let snapshot = Snapshot::new(Arc::clone(&previous.catalog), schema);
        let result = self.load(snapshot, &mut known, server, cancel).await;
        if matches!(&result, Err(QueryError::Refused(why)) if why.sqlstate == LOCK_NOT_AVAILABLE) {
            *self.timed_out.lock() = Some(Instant::now());
        }
        result
    }

    /// Publishes `snapshot`, with new definitions unless the fingerprint is the `known` one.
    async fn load(
        &self,
        mut snapshot: Snapshot,
        known: &mut Option<String>,
        server: &mut Connection,
        cancel: &CancellationToken,
    ) -> Result<(), QueryError> {
        let query = |sql: &str| [include_str!("catalog_session.sql"), sql].concat();
        let fingerprint =
            server.ask_until(&query(FINGERPRINT_SQL), cancel).await?.concat().pop().flatten();
        if fingerprint != *known {
            let rows = match server.ask_until(&query(DEFINITIONS_SQL), cancel).await {
                // Some bytes of other encodings have no equivalent in UTF-8.
                Err(QueryError::Refused(why)) if matches!(&*why.sqlstate, "22P05" | "22021") => {
                    let sql = format!("set local client_encoding = sql_ascii; {DEFINITIONS_SQL}");
                    server.ask_until(&query(&sql), cancel).await?
                }
                rows => rows?,
            };
            let analyzer = Arc::clone(&self.analyzer);
            let analysis = tokio::task::spawn_blocking(move || {
                let rows = rows.into_iter().filter_map(|row| <[_; 3]>::try_from(row).ok());
                let definitions = rows.map(|row| row.map(Option::unwrap_or_default).into());
                Arc::new(analyzer.lock().analyze(&Vec::from_iter(definitions)))
            });
            snapshot.catalog = analysis.await.map_err(|why| refused("XX000", &why.to_string()))?;
            *known = fingerprint;
        }
        self.snapshot.store(Arc::new(snapshot));
        Ok(())
    }
}

fn refused(sqlstate: &str, message: &str) -> QueryError {
    QueryError::Refused(Rejection { sqlstate: sqlstate.to_owned(), message: message.to_owned() })
}
