//! Describes a table from the current catalogs. Any row in the table's current file can be read with this description.

use anyhow::Result;
use bytes::{BufMut as _, Bytes};
use synapsedb_core::change::Column;
use synapsedb_pg::client::Client;
use synapsedb_pg::pgoutput::{self, Message};
use synapsedb_pg::wal::tuple::Storage;
use synapsedb_replica::this_node::clock::sql_time;

use super::transaction::Transaction;
use crate::publish::relations::RelationKind;
use crate::publish::unused_rows::RowUse;

/// A table whose rows the publisher uses.
pub(super) struct Table {
    pub(super) oid: u32,
    pub(super) schema: String,
    pub(super) name: String,
    replica_identity: i8,
    /// Whether a later transaction or the rename of a schema or enum value may have changed the definition.
    pub(super) is_altered_since: bool,
    /// Whether the peers may apply its rows to another table, column or enum value without noticing.
    pub(super) is_renamed: bool,
    /// All attributes, including those that are not published.
    pub(super) layout: Vec<Storage>,
    attributes: Vec<Attribute>,
}

/// A published column.
pub(super) struct Attribute {
    /// The column's index in a stored row.
    pub(super) index: usize,
    pub(super) column: Column,
    pub(super) in_primary_key: bool,
    /// The column's value in the rows that are older than the column, as an array with one element.
    pub(super) missing: Option<Bytes>,
}

impl Table {
    /// `None` if the relation does not exist, or the publisher ignores its rows in this transaction.
    pub(super) async fn load(
        client: &Client,
        oid: u32,
        transaction: &Transaction,
    ) -> Result<Option<Self>> {
        let commit = &transaction.commit;
        let (sql, time) = (include_str!("sql/table.sql"), sql_time(commit.header.commit_time));
        let found =
            client.query_again(sql, &[&oid, &commit.header.xid, &time, &commit.xids]).await?;
        let Some(row) = found.first() else { return Ok(None) };
        let sql = include_str!("sql/renamed.sql");
        let renamed =
            client.query_one_again(sql, &[&oid, &commit.header.xid, &time, &commit.xids]).await?;
        let has_renamed_dependency: bool = renamed.get(1);
        let mut table = Self {
            oid,
            schema: row.get(0),
            name: row.get(1),
            replica_identity: row.get(2),
            is_altered_since: row.get::<_, bool>(3) || has_renamed_dependency,
            is_renamed: renamed.get::<_, bool>(0) || has_renamed_dependency,
            layout: Vec::new(),
            attributes: Vec::new(),
        };
        let rows = client.query_again(include_str!("sql/attributes.sql"), &[&oid]).await?;
        for (index, row) in rows.iter().enumerate() {
            table.layout.push(Storage {
                bytes: usize::try_from(row.get::<_, i16>("bytes")).ok(),
                alignment: usize::try_from(row.get::<_, i32>("alignment"))?,
            });
            if row.get::<_, bool>("is_published") {
                let column = Column {
                    name: row.get("name"),
                    in_key: row.get("in_identity"),
                    type_oid: row.get("type_oid"),
                    type_modifier: row.get("type_modifier"),
                };
                let missing = row.get::<_, Option<Vec<u8>>>("missing").map(Bytes::from);
                table.attributes.push(Attribute {
                    index,
                    column,
                    in_primary_key: row.get("in_primary_key"),
                    missing,
                });
            }
        }
        let message = table.relation_message(table.layout.len());
        let Message::Relation(relation) = pgoutput::decode(&message)? else { return Ok(None) };
        let is_used = RelationKind::of(&relation) != RelationKind::Internal
            && !RowUse::of(&relation).is_unused(transaction.is_applied());
        Ok(is_used.then_some(table))
    }

    /// The published columns among the first `width` attributes.
    pub(super) fn published(&self, width: usize) -> &[Attribute] {
        &self.attributes[..self.attributes.partition_point(|attribute| attribute.index < width)]
    }

    /// The pgoutput message that describes the first `width` attributes.
    pub(super) fn relation_message(&self, width: usize) -> Vec<u8> {
        let columns: Vec<&Column> =
            self.published(width).iter().map(|attribute| &attribute.column).collect();
        self.describe(&columns)
    }

    /// A description and an insert that no peer can apply. A peer of any release quarantines the insert, and has a gap
    /// until it finds the table equal to this node's.
    pub(super) fn gap_messages(&self) -> [Vec<u8>; 2] {
        const TEXT_OID: u32 = 25;
        let name = "rows of an undecodable transaction may be missing".to_owned();
        let column = Column { name, in_key: true, type_oid: TEXT_OID, type_modifier: -1 };
        let insert = [&b"I"[..], &self.oid.to_be_bytes()[..], &b"N\0\x01t\0\0\0\0"[..]].concat();
        [self.describe(&[&column]), insert]
    }

    fn describe(&self, columns: &[&Column]) -> Vec<u8> {
        let mut message = vec![b'R'];
        message.put_u32(self.oid);
        message.put_slice(format!("{}\0{}\0", self.schema, self.name).as_bytes());
        message.put_i8(self.replica_identity);
        message.put_u16(columns.len() as u16);
        for column in columns {
            message.put_u8(column.in_key.into());
            message.put_slice(column.name.as_bytes());
            message.put_u8(0);
            message.put_u32(column.type_oid);
            message.put_i32(column.type_modifier);
        }
        message
    }
}
