//! The digests that identify rows and their unique values, computed identically by every node from the stream.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hasher as _};

use anyhow::{Context as _, Result};
use synapsedb_core::change::{Change, Relation, Value};
use synapsedb_core::history::Digest;
use synapsedb_core::policy::{self, TablePolicy};
use synapsedb_pg::client::Client;
use synapsedb_pg::quote;

use super::equality::Equality;
use super::{RecentWrites, old_values};
use crate::queries;

/// `numeric`, whose equal values may differ in trailing zeros.
const NUMERIC_OID: u32 = 1700;
/// `character(n)`, whose equal values may differ in trailing blanks.
const BPCHAR_OID: u32 = 1042;
/// `real` and `double precision`, which have two zeros.
const FLOAT_OIDS: [u32; 2] = [700, 701];
/// Stands for `citext`, which has no fixed OID. No type has this one.
const CASELESS_OID: u32 = 1;

/// A non-partial unique index on plain columns of a local table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UniqueIndex {
    /// The index's local name, which the server reports in a violation.
    pub name: String,
    /// Whether this is the primary key index.
    pub is_primary: bool,
    /// Whether the index is checked immediately rather than at the end of a statement or transaction.
    pub(crate) is_immediate: bool,
    /// `NULLS NOT DISTINCT`.
    pub nulls_equal: bool,
    /// The index's columns.
    pub columns: Vec<String>,
    /// How the index compares each column; empty while the index is being built.
    pub(crate) equalities: Vec<Option<Equality>>,
    /// `WITHOUT OVERLAPS`: the index also rejects rows whose values are not equal.
    pub is_exclusion: bool,
}

impl UniqueIndex {
    /// From a row of `table_keys.sql`.
    ///
    /// # Errors
    /// The columns are not the JSON that the query returns.
    pub fn new(name: &str, flags: [bool; 3], columns: &str, comparison: &str) -> Result<Self> {
        let [is_primary, is_immediate, nulls_equal] = flags;
        let columns =
            serde_json::from_str(columns).context("could not parse the columns of an index")?;
        let (is_exclusion, equalities) = serde_json::from_str(comparison)
            .context("could not parse the operators of an index")?;
        let name = name.to_owned();
        Ok(Self { name, is_primary, is_immediate, nulls_equal, columns, equalities, is_exclusion })
    }

    /// How the index compares a column.
    pub fn equality(&self, column: &str) -> Option<&Equality> {
        self.equalities.get(self.columns.iter().position(|name| name == column)?)?.as_ref()
    }
}

/// SQL for a column of `row` in its type's output format, which the stream uses and the input function accepts. A cast
/// to text could be a user's function. A composite value with a NULL field is not NULL.
pub fn text_sql(row: &str, column: &str) -> String {
    let name = format!("{row}.{}", quote::ident(column));
    format!("case pg_catalog.num_nulls({name}) when 0 then pg_catalog.format('%s', {name}) end")
}

/// The keys and the conflict policy of a local table.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LocalKeys {
    /// The table's unique indexes.
    pub indexes: Vec<UniqueIndex>,
    /// The conflict policy, unless it is plain last-write-wins. While the policy changes, all writes are recorded.
    pub policy: Option<TablePolicy>,
}

impl LocalKeys {
    /// Takes a recent change of the table's policy into account.
    pub fn changing(mut self, changes: bool) -> Self {
        if changes {
            self.policy.get_or_insert_default();
        }
        self
    }

    /// Sets the policy from `synapsedb.policy`. An unknown policy is logged and ignored.
    pub fn new(indexes: Vec<UniqueIndex>, policy: Option<&str>) -> Self {
        let parsed = policy.map(str::parse::<TablePolicy>).transpose();
        let policy = parsed.unwrap_or_else(|error| {
            tracing::error!("invalid row in synapsedb.policy: {error}; using last_write_wins");
            None
        });
        Self { indexes, policy }
    }
}

/// Loads the keys of a table.
///
/// # Errors
/// The server cannot be queried.
pub async fn load(
    recent: &RecentWrites,
    client: &Client,
    schema: &str,
    table: &str,
) -> Result<LocalKeys> {
    let rows = client.query_again(queries::TABLE_KEYS, &[&schema, &table]).await?;
    let index = |row: &tokio_postgres::Row| {
        UniqueIndex::new(row.get(0), [row.get(1), row.get(2), row.get(3)], row.get(4), row.get(6))
    };
    let indexes = rows.iter().map(index).collect::<Result<_>>()?;
    let policy: Option<&str> = rows.first().and_then(|row| row.get(5));
    let history = recent.history();
    Ok(LocalKeys::new(indexes, policy)
        .changing(history.has_policy_changes(table_digest(schema, table))))
}

/// A key column: its position and its type in the origin's tuples.
pub(crate) type TuplePlace = (usize, u32);

/// Computes a digest from the values of some columns, such as the primary key of a row.
#[derive(Clone, Debug)]
pub(crate) struct KeyHasher {
    /// The hash state that identifies the kind of digest.
    seed: [DefaultHasher; 2],
    places: Vec<TuplePlace>,
    nulls_equal: bool,
}

impl KeyHasher {
    /// Hashes the values at these positions; `what` and `names` distinguish it from other digests. NULL has no digest.
    pub(crate) fn new<'a>(
        what: &'a str,
        names: impl IntoIterator<Item = &'a str> + Clone,
        places: Vec<TuplePlace>,
    ) -> Self {
        let seed = [1u8, 2].map(|part| {
            let mut hasher = DefaultHasher::new();
            hasher.write_u8(part);
            for name in [what].into_iter().chain(names.clone()) {
                hasher.write(name.as_bytes());
                hasher.write_u8(0);
            }
            hasher
        });
        Self { seed, places, nulls_equal: false }
    }

    /// The digest; `None` if the tuple lacks one of the values.
    pub(crate) fn digest(&self, tuple: &[Value<'_>]) -> Option<Digest> {
        let mut hashers = self.seed.clone();
        for &(place, type_oid) in &self.places {
            let text = match *tuple.get(place)? {
                Value::Text(text) => Some(canonical(text, type_oid)),
                Value::Null if self.nulls_equal => None,
                Value::Null | Value::Unchanged | Value::Binary(_) => return None,
            };
            let text = text.as_deref();
            for hasher in &mut hashers {
                hasher.write_u64(text.map_or(u64::MAX, |text| text.len() as u64));
                hasher.write(text.unwrap_or_default());
            }
        }
        let [high, low] = hashers.map(|hasher| u128::from(hasher.finish()));
        Some(Digest(high << 64 | low))
    }
}

/// The digest that identifies a table.
pub fn table_digest(schema: &str, name: &str) -> Digest {
    KeyHasher::new("table", [schema, name], Vec::new()).digest(&[]).unwrap_or(Digest(0))
}

/// The positions of a table's key columns in the tuples of one origin.
#[derive(Clone, Debug)]
pub struct RowKeys {
    /// The digest that identifies the table.
    pub table: Digest,
    primary: KeyHasher,
    others: Vec<KeyHasher>,
    /// The conflict policy, unless it is last-write-wins.
    policy: Option<TablePolicy>,
    /// The number of each of the origin's columns, which is its position when sorted by name.
    numbers: Vec<u16>,
    /// The columns of each unique index, by number.
    groups: Vec<BTreeSet<u16>>,
}

impl RowKeys {
    /// `None` for a table without a primary key, or whose key columns the origin does not have.
    pub fn new(relation: &Relation, local: &LocalKeys) -> Option<Self> {
        let LocalKeys { indexes, policy } = local;
        let mut names: Vec<&str> =
            relation.columns.iter().map(|column| column.name.as_str()).collect();
        names.sort_unstable();
        let number = |name: &str| {
            let at = names.binary_search(&name).ok()?;
            u16::try_from(at).ok()
        };
        let numbers = relation.columns.iter().filter_map(|column| number(&column.name)).collect();
        let group =
            |index: &UniqueIndex| index.columns.iter().filter_map(|name| number(name)).collect();
        let groups = indexes.iter().map(group).collect();
        let unique = |index: &UniqueIndex| unique(relation, index);
        let primary = indexes.iter().find(|index| index.is_primary).and_then(unique)?;
        let others = indexes.iter().filter(|index| !index.is_primary).filter_map(unique).collect();
        let table = table_digest(&relation.schema, &relation.name);
        Some(Self { table, primary, others, policy: policy.clone(), numbers, groups })
    }

    /// The conflict policy, unless it is last-write-wins.
    pub fn policy(&self) -> Option<&TablePolicy> {
        self.policy.as_ref()
    }

    /// The numbers of the columns that differ between two rows, and of those that must be merged with them. Without the
    /// old row, all columns.
    pub(crate) fn changed(&self, old: Option<&[Value<'_>]>, new: &[Value<'_>]) -> BTreeSet<u16> {
        let differs = |at: &usize| {
            let (Some(old), Some(new)) = (old.and_then(|old| old.get(*at)), new.get(*at)) else {
                return true;
            };
            *new != Value::Unchanged && old != new
        };
        let places = (0..self.numbers.len()).filter(differs);
        policy::with_groups(&places.map(|at| self.numbers[at]).collect(), &self.groups)
    }

    /// The position of the column with this number in the origin's tuples.
    pub fn place(&self, number: u16) -> Option<usize> {
        self.numbers.iter().position(|known| *known == number)
    }

    /// The digest of the row; `None` if the tuple lacks part of its key.
    pub fn row(&self, tuple: &[Value<'_>]) -> Option<Digest> {
        self.primary.digest(tuple)
    }

    /// Whether a change writes a row, or moves it away.
    pub fn affects(&self, change: &Change<'_>, row: Digest) -> bool {
        let (old, new) = change.rows();
        let mut rows = old.map(old_values).into_iter().chain(new.map(Vec::as_slice));
        rows.any(|values| self.row(values) == Some(row))
    }

    /// Whether the table has unique indexes other than its primary key.
    pub fn has_claims(&self) -> bool {
        !self.others.is_empty()
    }

    /// The digests of the row's unique values other than its primary key.
    pub fn claims(&self, tuple: &[Value<'_>]) -> impl Iterator<Item = Digest> {
        self.others.iter().filter_map(|unique| unique.digest(tuple))
    }
}

fn unique(relation: &Relation, index: &UniqueIndex) -> Option<KeyHasher> {
    let mut columns: Vec<&str> = index.columns.iter().map(String::as_str).collect();
    columns.sort_unstable();
    let mut places = Vec::with_capacity(columns.len());
    for name in &columns {
        let place = relation.columns.iter().position(|column| column.name == *name)?;
        let type_oid = match index.equality(name) {
            Some(equality) if equality.ignores_case => CASELESS_OID,
            // The stream names a domain, not its base type.
            Some(equality) => equality.operand_type,
            None => relation.columns[place].type_oid,
        };
        places.push((place, type_oid));
    }
    let what = if index.is_primary { "row" } else { "unique value" };
    let names = [relation.schema.as_str(), &relation.name].into_iter().chain(columns.clone());
    Some(KeyHasher { nulls_equal: index.nulls_equal, ..KeyHasher::new(what, names, places) })
}

/// The canonical text of a value, for types in which equal values can have different texts.
fn canonical(text: &[u8], type_oid: u32) -> Cow<'_, [u8]> {
    Cow::Borrowed(match type_oid {
        CASELESS_OID => return text.to_ascii_lowercase().into(),
        NUMERIC_OID if text.contains(&b'.') => {
            let end = text.iter().rposition(|byte| *byte != b'0').map_or(0, |last| last + 1);
            text[..end].strip_suffix(b".").unwrap_or(&text[..end])
        }
        BPCHAR_OID => {
            let end = text.iter().rposition(|byte| *byte != b' ').map_or(0, |last| last + 1);
            &text[..end]
        }
        oid if FLOAT_OIDS.contains(&oid) && text == b"-0" => b"0",
        _ => text,
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use synapsedb_core::change::{Column, ReplicaIdentity};

    fn relation(names: &[(&str, u32)]) -> Relation {
        let column = |(name, type_oid): &(&str, u32)| Column {
            name: (*name).into(),
            in_key: false,
            type_oid: *type_oid,
            type_modifier: -1,
        };
        Relation {
            id: 1,
            schema: "public".into(),
            name: "t".into(),
            identity: ReplicaIdentity::Default,
            columns: names.iter().map(column).collect(),
        }
    }

    fn index(name: &str, is_primary: bool, columns: &[&str]) -> UniqueIndex {
        UniqueIndex {
            name: name.into(),
            is_primary,
            is_immediate: true,
            nulls_equal: false,
            equalities: Vec::new(),
            is_exclusion: false,
            columns: columns.iter().map(|&column| column.to_owned()).collect(),
        }
    }

    #[test]
    fn row_digest_is_independent_of_column_order() {
        let indexes = [index("pk", true, &["b", "a"]), index("u", false, &["c"])];
        let local = LocalKeys { indexes: indexes.into(), policy: None };
        let one = RowKeys::new(&relation(&[("a", 23), ("b", 25), ("c", 25)]), &local).unwrap();
        let other = RowKeys::new(&relation(&[("c", 25), ("b", 25), ("a", 23)]), &local).unwrap();
        let (a, b, c) = (Value::Text(b"1"), Value::Text(b"x"), Value::Text(b"y"));
        assert_eq!(one.row(&[a, b, c]), other.row(&[c, b, a]));
        assert_eq!(one.claims(&[a, b, c]).count(), 1);
        assert_eq!(one.claims(&[a, b, Value::Null]).count(), 0, "NULLs are distinct");
        assert_ne!(one.row(&[a, b, c]), one.row(&[b, a, c]));
        assert_eq!(one.row(&[a, Value::Unchanged, c]), None);
    }

    #[test]
    fn equal_values_have_the_same_digest() {
        let same = |oid: u32, a: &'static [u8], b: &'static [u8]| {
            let local = LocalKeys { indexes: vec![index("pk", true, &["a"])], policy: None };
            let keys = RowKeys::new(&relation(&[("a", oid)]), &local).unwrap();
            keys.row(&[Value::Text(a)]) == keys.row(&[Value::Text(b)])
        };
        assert!(same(NUMERIC_OID, b"1.50", b"1.5") && same(NUMERIC_OID, b"1.00", b"1"));
        assert!(!same(NUMERIC_OID, b"10", b"1") && !same(25, b"1.50", b"1.5"));
        assert!(same(BPCHAR_OID, b"a  ", b"a") && same(701, b"-0", b"0"));
    }

    #[test]
    fn keyless_table_has_no_row_digests() {
        let local = LocalKeys { indexes: vec![index("u", false, &["a"])], policy: None };
        assert!(RowKeys::new(&relation(&[("a", 23)]), &local).is_none());
    }
}
