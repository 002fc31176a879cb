//! Tracks the tables that this node's clients have written since each table was last found equal on all nodes.

use std::collections::BTreeMap;
use std::time::SystemTime;

use parking_lot::Mutex;

struct LastWrites {
    any: SystemTime,
    direct: Option<SystemTime>,
}

/// The last writes by table OID.
#[derive(Default)]
pub struct TableWrites(Mutex<BTreeMap<u32, LastWrites>>);

impl TableWrites {
    /// Records a transaction. A direct transaction has bypassed the endpoints.
    pub fn record(&self, relations: impl IntoIterator<Item = u32>, is_direct: bool) {
        let (mut tables, any) = (self.0.lock(), SystemTime::now());
        for relation in relations {
            let last = tables.entry(relation).or_insert(LastWrites { any, direct: None });
            *last = LastWrites { any, direct: is_direct.then_some(any).or(last.direct) };
        }
    }

    /// Removes the writes to a table before `time`.
    pub fn prune(&self, relation: u32, time: SystemTime) {
        let mut tables = self.0.lock();
        if let Some(last) = tables.remove(&relation).filter(|last| last.any >= time) {
            tables.insert(
                relation,
                LastWrites { direct: last.direct.filter(|direct| *direct >= time), ..last },
            );
        }
    }

    /// The written tables, and whether each was written directly.
    pub fn all(&self) -> BTreeMap<u32, bool> {
        self.0.lock().iter().map(|(relation, last)| (*relation, last.direct.is_some())).collect()
    }
}
