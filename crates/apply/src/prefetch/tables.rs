//! Caches the lookups for the tables that appear in the spool.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::Result;
use synapsedb_pg::pgoutput::{self, Message};
use synapsedb_replica::recent::{RecentWrites, relation_id};

use super::lookup::{Lookup, describe};

/// The cache is emptied when it exceeds this many tables.
const TABLES_MAX: usize = 1024;
/// A table is described at most this often, even if its lookups fail or DDL is frequent.
const AGE_MIN: Duration = Duration::from_secs(1);
/// The maximum age of a table's description. Without lookups, no failure would reveal that it is outdated.
const AGE_MAX: Duration = Duration::from_secs(60);

/// The tables by their OIDs on the origin.
#[derive(Default)]
pub(super) struct TableCache(HashMap<u32, Table>);

struct Table {
    /// The origin's Relation message.
    message: Vec<u8>,
    lookups: Vec<Arc<Lookup>>,
    /// When the table was described, and the catalog version at that time.
    described: Option<(Instant, u64)>,
}

impl TableCache {
    /// Records a Relation message.
    pub(super) fn define(&mut self, message: &[u8]) {
        let id = relation_id(message);
        if self.0.get(&id).is_none_or(|table| table.message != message) {
            if self.0.len() >= TABLES_MAX {
                self.0.clear();
            }
            let table = Table { message: message.to_vec(), lookups: Vec::new(), described: None };
            self.0.insert(id, table);
        }
    }

    /// The lookups for a table; see [`describe`].
    pub(super) async fn lookups(
        &mut self,
        recent: &RecentWrites,
        id: u32,
    ) -> Result<&[Arc<Lookup>]> {
        let Some(table) = self.0.get_mut(&id) else { return Ok(&[]) };
        let catalog = recent.catalog();
        if table.is_outdated(catalog) {
            table.described = Some((Instant::now(), catalog));
            if let Message::Relation(relation) = pgoutput::decode(&table.message)?
                && relation.schema != "synapsedb"
            {
                table.lookups = describe(&recent.node, &relation).await?;
            }
        }
        Ok(&table.lookups)
    }
}

impl Table {
    fn is_outdated(&self, catalog: u64) -> bool {
        let Some((at, version)) = self.described else { return true };
        let has_failed =
            self.lookups.iter().any(|lookup| lookup.has_failed.load(Ordering::Relaxed));
        at.elapsed() >= if has_failed || version != catalog { AGE_MIN } else { AGE_MAX }
    }
}
