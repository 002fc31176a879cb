//! Checks the foreign keys of a replayed orphan. The replay disables triggers, and with them PostgreSQL's own checks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use anyhow::{Result, bail};
use synapsedb_pg::client::Client;

use super::table::{self, ForeignKeySide, Table};

/// The foreign key values that a transaction has added to a referencing table or removed from a referenced table.
#[derive(Default)]
pub(super) struct References {
    /// By table name and position among its foreign keys.
    values: BTreeMap<(String, usize), Values>,
}

struct Values {
    table: Arc<Table>,
    literals: BTreeSet<Vec<String>>,
}

impl References {
    /// The columns whose values [`References::note`] needs, in its order.
    pub(super) fn columns(table: &Table) -> impl Iterator<Item = &str> {
        let sides = table.foreign_keys.iter().flat_map(|key| [&key.parent, &key.child]);
        let columns = sides.filter(|side| side.is_this).flat_map(|side| &side.columns);
        columns.map(|column| column.name.as_str())
    }

    /// Notes a change, given as the literals of [`References::columns`] before and after it.
    pub(super) fn note(
        &mut self,
        table: &Arc<Table>,
        old: Option<&[String]>,
        new: Option<&[String]>,
    ) {
        let mut start = 0;
        for (place, key) in table.foreign_keys.iter().enumerate() {
            for (side, is_parent) in [(&key.parent, true), (&key.child, false)] {
                let range = start..start + if side.is_this { side.columns.len() } else { 0 };
                start = range.end;
                let [old, new] = [old, new].map(|row| row.and_then(|row| row.get(range.clone())));
                let checked = if is_parent { old } else { new };
                let Some(checked) = checked.filter(|_| old != new && side.is_this) else {
                    continue;
                };
                if checked.iter().all(|literal| literal != "NULL") {
                    let new = || Values { table: table.clone(), literals: BTreeSet::new() };
                    let values = self.values.entry((table.quoted(), place)).or_insert_with(new);
                    values.literals.insert(checked.to_vec());
                }
            }
        }
    }

    /// Verifies that each noted value has a referenced row, which it locks, or no referencing row.
    ///
    /// # Errors
    /// A foreign key is violated, or the server reports an error.
    pub(super) async fn check(&self, client: &Client) -> Result<()> {
        for ((_, place), Values { table, literals }) in &self.values {
            let key = &table.foreign_keys[*place];
            for literals in literals {
                if !exists(client, &key.parent, literals, "for key share").await?
                    && exists(client, &key.child, literals, "").await?
                {
                    bail!("it would violate foreign key \"{}\" of {}", key.name, key.child.table);
                }
            }
        }
        Ok(())
    }
}

async fn exists(
    client: &Client,
    side: &ForeignKeySide,
    literals: &[String],
    lock: &str,
) -> Result<bool> {
    let equal = side.columns.iter().zip(literals).map(|(column, literal)| column.equals(literal));
    let equal = equal.collect::<Vec<_>>().join(" and ");
    let only = if side.is_partitioned { "" } else { "only" };
    let sql = format!("select ''::text from {only} {} t where {equal} limit 1 {lock}", side.table);
    Ok(!table::query(client, &side.table, &sql).await?.is_empty())
}
