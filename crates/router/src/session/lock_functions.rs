//! Caches the names of a database's functions that acquire advisory locks, which a statement's text does not reveal.

use std::cell::{Cell, RefCell};
use std::collections::HashSet;
use std::io;
use std::time::{Duration, Instant};

use synapsedb_pg::sql::advisory;
use synapsedb_pg::sql::traits::Flags;

use super::worker::Worker;
use crate::servers::connection::{Connection, QueryError};

/// How long a function can stay unknown if its creation was not announced.
const AGE_MAX: Duration = Duration::from_secs(5);

/// One worker's list for one database.
#[derive(Default)]
pub(super) struct LockFunctions {
    names: RefCell<HashSet<String>>,
    /// When the list was loaded, and the count of definitions that had passed before.
    loaded: Cell<Option<(Instant, u64)>>,
}

impl LockFunctions {
    /// Whether a query string with these traits may acquire an advisory lock.
    pub(super) fn takes_lock(&self, text: &[u8], traits: Flags) -> bool {
        if !traits.has(Flags::CALLS.with(Flags::MAY_HOLD)) {
            return false;
        }
        let names = self.names.borrow();
        advisory::takes_lock(text)
            || !names.is_empty() && advisory::calls(text, &|name| names.contains(name))
    }

    pub(super) fn is_stale(&self, worker: &Worker) -> bool {
        self.loaded.get().is_none_or(|(since, definitions)| {
            definitions != worker.schema.routines() || since.elapsed() > AGE_MAX
        })
    }

    /// Loads the list on a connection that is outside a transaction. If the query fails, the old list stays.
    ///
    /// # Errors
    /// The connection was lost.
    pub(super) async fn load(&self, worker: &Worker, server: &mut Connection) -> io::Result<()> {
        let definitions = worker.schema.routines();
        match server.ask(include_str!("lock_functions.sql")).await {
            Ok(rows) => {
                let names = rows.into_iter().filter_map(|row| row.into_iter().next()?);
                *self.names.borrow_mut() = names.collect();
            }
            Err(QueryError::Refused(why)) => {
                tracing::debug!("could not load the functions that acquire advisory locks: {why}");
            }
            Err(QueryError::Broken(error)) => return Err(error),
        }
        self.loaded.set(Some((Instant::now(), definitions)));
        Ok(())
    }
}
