//! Detects the first additional database before any of its commits is acknowledged. Until then, no task scans the WAL
//! for the commits of other databases, and `CREATE DATABASE` does not appear in the stream.
//!
//! A database has its directory and its row in `pg_database` before its first commit. Checking the directories of a
//! managed server saves a query for each acknowledgment.

use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use anyhow::Result;
use synapsedb_cluster::postgres::Mode;
use synapsedb_core::lsn::Lsn;
use synapsedb_pg::client::Client;
use synapsedb_replica::this_node::ThisNode;
use tokio::time::timeout;

/// A directory that has changed within this time can change again without getting a new modification time.
const TIMESTAMP_RESOLUTION: Duration = Duration::from_secs(2);
const LOGIN_INTERVAL: Duration = Duration::from_millis(250);
const CANNOT_CONNECT_NOW: &str = "57P03";

pub(super) struct DatabaseDetector<'a> {
    node: &'a ThisNode,
    /// The data directory of a managed server.
    data_dir: Option<PathBuf>,
    listing: Option<Listing>,
    client: Option<Client>,
    last_login: Option<Instant>,
    is_shutting_down: bool,
}

impl<'a> DatabaseDetector<'a> {
    /// Creates the detector for a publisher whose slot is at `slot_lsn`; `None` except in the main database.
    pub(super) async fn new(node: &'a ThisNode, slot_lsn: Lsn) -> Result<Option<Self>> {
        if !node.database().is_main() {
            return Ok(None);
        }
        let sql = include_str!("sql/database_identity.sql");
        let row = node.shared_sql().await?.query_one(sql, &[]).await?;
        let data_dir =
            matches!(node.postgres.mode(), Mode::Managed).then(|| row.get::<_, &str>(1).into());
        let mut ledger = node.scope.server.ledger.lock();
        ledger.exempt.insert(row.get(0));
        (ledger.checked, ledger.acknowledged) = (slot_lsn, slot_lsn);
        Ok(Some(Self {
            node,
            data_dir,
            listing: None,
            client: None,
            last_login: None,
            is_shutting_down: false,
        }))
    }

    /// Lets the ledger's limit pass `durable` if all databases are exempt. The WAL has been read up to `read`.
    pub(super) async fn check(&mut self, durable: Lsn, read: Lsn) {
        let server = &self.node.scope.server;
        {
            let ledger = server.ledger.lock();
            if ledger.scanned.is_some() || durable <= ledger.checked {
                return;
            }
        }
        let are_exempt = |oids: &[u32]| {
            let ledger = server.ledger.lock();
            oids.iter().all(|oid| ledger.is_exempt(*oid))
        };
        self.listing.take_if(|listing| !listing.is_current());
        if let (None, Some(dir)) = (&self.listing, &self.data_dir) {
            self.listing = Listing::read(dir).ok();
        }
        if self.listing.as_ref().is_some_and(|listing| are_exempt(&listing.databases)) {
            (self.client, self.last_login) = (None, None);
        } else {
            // A directory can also belong to a database whose creation is in progress or has failed.
            match self.query().await {
                Ok(oids) if are_exempt(&oids) => {}
                Ok(_) => return server.found_database.notify_one(),
                // A server that shuts down has ended all sessions, and waits for the confirmation of its WAL.
                Err(_) if self.is_shutting_down => {}
                Err(error) => return tracing::debug!("could not list the databases: {error:#}"),
            }
        }
        server.ledger.lock().checked = read.max(durable);
    }

    async fn query(&mut self) -> Result<Vec<u32>> {
        const SQL: &str = "select oid from pg_catalog.pg_database";
        self.client.take_if(|client| client.is_closed());
        if self.client.is_none()
            && self.last_login.is_none_or(|last| last.elapsed() > LOGIN_INTERVAL)
        {
            let login = self.node.sql("database detector").await;
            self.is_shutting_down =
                login.as_ref().is_err_and(|error| error.sqlstate() == Some(CANNOT_CONNECT_NOW));
            (self.client, self.last_login) = (login.ok(), Some(Instant::now()));
        }
        let rows = match &self.client {
            Some(client) => client.query_again(SQL, &[]).await?,
            // The server may have no free connection.
            None => {
                let shared = self.node.shared_sql().await?;
                timeout(LOGIN_INTERVAL, shared.query_again(SQL, &[])).await??
            }
        };
        Ok(rows.iter().map(|row| row.get(0)).collect())
    }
}

/// The databases that have a directory in any tablespace.
#[derive(Default)]
struct Listing {
    databases: Vec<u32>,
    /// The directories that were read, with their modification times unless those were recent.
    directories: Vec<(PathBuf, Option<SystemTime>)>,
}

impl Listing {
    fn read(data_dir: &Path) -> io::Result<Self> {
        let mut listing = Self::default();
        let mut paths = listing.entries(data_dir.join("base"))?;
        for tablespace in listing.entries(data_dir.join("pg_tblspc"))? {
            for version in listing.entries(tablespace)? {
                paths.extend(listing.entries(version)?);
            }
        }
        listing.databases =
            paths.iter().filter_map(|path| path.file_name()?.to_str()?.parse().ok()).collect();
        Ok(listing)
    }

    fn entries(&mut self, dir: PathBuf) -> io::Result<Vec<PathBuf>> {
        let is_old = |time: &SystemTime| time.elapsed().is_ok_and(|age| age > TIMESTAMP_RESOLUTION);
        let modified = modified(&dir).filter(is_old);
        let entries = dir.read_dir()?.map(|entry| Ok(entry?.path())).collect();
        self.directories.push((dir, modified));
        entries
    }

    fn is_current(&self) -> bool {
        self.directories.iter().all(|(dir, time)| time.is_some() && modified(dir) == *time)
    }
}

fn modified(dir: &Path) -> Option<SystemTime> {
    dir.metadata().ok()?.modified().ok()
}
