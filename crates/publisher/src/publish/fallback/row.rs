//! Converts stored rows to pgoutput messages. The server's output functions print the values.

use std::sync::Arc;

use anyhow::Result;
use bytes::{BufMut as _, Bytes};
use synapsedb_pg::client::Client;
use synapsedb_pg::wal::RowChange;
use synapsedb_pg::wal::tuple::{Datum, ROW_BYTES_MAX, ToastValues, singleton_array};

use super::table::{Attribute, Table};
use crate::publish::decoding::is_data_error;

/// Why values could not be printed.
pub(super) struct PrintError {
    pub(super) sqlstate: String,
    pub(super) message: String,
}

impl PrintError {
    pub(super) fn too_large() -> Self {
        Self { sqlstate: "54000".to_owned(), message: "the row exceeds 1 GB".to_owned() }
    }
}

/// A row change whose values have not been printed yet.
pub(super) struct StoredRow {
    pub(super) table: Arc<Table>,
    /// How many of the table's attributes existed at the time of the change.
    pub(super) width: usize,
    tag: u8,
    /// The published columns of each tuple. Each stored value is an array with one element.
    tuples: Vec<(u8, Vec<Datum>)>,
}

impl StoredRow {
    /// `None` if the change does not match the table, or one of its TOAST values is incomplete.
    pub(super) fn new(
        table: &Arc<Table>,
        width: usize,
        change: &RowChange,
        toast: &ToastValues,
    ) -> Option<Self> {
        let mut tuples = Vec::new();
        for (kind, tuple) in &change.tuples {
            let datums = tuple.datums(&table.layout, toast)?;
            let value = |attribute: &Attribute| match datums.get(attribute.index) {
                Some(Datum::Stored(datum)) => {
                    Datum::Stored(singleton_array(attribute.column.type_oid, datum))
                }
                Some(datum @ (Datum::Null | Datum::Unchanged)) => datum.clone(),
                None => attribute.missing.clone().map_or(Datum::Null, Datum::Stored),
            };
            tuples.push((*kind, table.published(width).iter().map(value).collect()));
        }
        Some(Self { table: table.clone(), width, tag: change.tag, tuples })
    }

    /// The values that must be printed.
    pub(super) fn values(&self) -> Vec<Bytes> {
        self.tuples.iter().flat_map(|(_, datums)| datums).filter_map(stored).collect()
    }

    /// The values of the primary key.
    pub(super) fn key(&self) -> Vec<Bytes> {
        let datums = self.tuples.last().into_iter().flat_map(|(_, datums)| datums);
        let columns = datums.zip(self.table.published(self.width));
        columns
            .filter(|(_, column)| column.in_primary_key)
            .filter_map(|(datum, _)| stored(datum))
            .collect()
    }

    /// The message, which consumes one text for each of [`Self::values`].
    pub(super) fn message(&self, texts: &mut std::vec::IntoIter<String>) -> Vec<u8> {
        let mut message = vec![self.tag];
        message.put_u32(self.table.oid);
        for (kind, datums) in &self.tuples {
            message.put_u8(*kind);
            message.put_u16(datums.len() as u16);
            for datum in datums {
                match datum {
                    Datum::Null => message.put_u8(b'n'),
                    Datum::Unchanged => message.put_u8(b'u'),
                    Datum::Stored(_) => {
                        let text = texts.next().expect("the query returns one text per value");
                        message.put_u8(b't');
                        message.put_u32(text.len() as u32);
                        message.put_slice(text.as_bytes());
                    }
                }
            }
        }
        message
    }
}

/// Prints all values, or reports why the values themselves prevent that.
///
/// # Errors
/// The server fails for any other reason.
pub(super) async fn print(
    client: &Client,
    values: &[Bytes],
) -> Result<Result<Vec<String>, PrintError>> {
    if values.iter().map(Bytes::len).sum::<usize>() > ROW_BYTES_MAX {
        return Ok(Err(PrintError::too_large()));
    }
    let values: Vec<&[u8]> = values.iter().map(|value| &value[..]).collect();
    let limit = ROW_BYTES_MAX as i64;
    match client.query_again(include_str!("sql/print.sql"), &[&values, &limit]).await {
        Ok(rows) => {
            let texts: Option<Vec<String>> =
                rows.into_iter().map(|row| row.get::<_, Option<String>>(0)).collect();
            Ok(texts.ok_or_else(PrintError::too_large))
        }
        Err(error) => {
            match error.as_db_error().filter(|cause| is_data_error(cause.code().code())) {
                Some(cause) => Ok(Err(PrintError {
                    sqlstate: cause.code().code().to_owned(),
                    message: cause.message().to_owned(),
                })),
                None => Err(error.into()),
            }
        }
    }
}

fn stored(datum: &Datum) -> Option<Bytes> {
    match datum {
        Datum::Stored(value) => Some(value.clone()),
        Datum::Null | Datum::Unchanged => None,
    }
}
