//! Converts the rows of a binary stream ([`Stream::start`] with `binary`) to text format. The server's own output
//! functions do the conversion, as they do for a text stream.
//!
//! A server cannot send a row whose text exceeds 1 GiB: the text of a `bytea` is twice as long as the value, and a few
//! bytes of `numeric` can expand to 131,072 digits. Such values remain binary.
//!
//! [`Stream::start`]: crate::replication::Stream::start

use std::collections::BTreeMap;

use bytes::{BufMut, Bytes, BytesMut};
use synapsedb_core::change::{Change, OldTuple, Relation, Tuple, Value};

use crate::config::Config;
use crate::conn::Connection;
use crate::error::{Error, Result};
use crate::pgoutput::{self, Message};
use crate::replication::with_value_settings;
use crate::wire::backend::{self, Row, ServerError};
use crate::wire::frontend;

/// Values of this size also remain binary, because several of them can exceed the size limit of a row.
pub const LARGE_BYTES: usize = 16 << 20;

/// The number of values that one statement converts. A result can have at most 1664 columns.
const VALUES_MAX: usize = 1000;

/// Values up to this length are converted together, because their text forms cannot exceed the limit.
const SHORT_BYTES: usize = 100;

/// A session that converts rows to text format, on the server from which the rows came.
pub struct TextConverter {
    connection: Connection,
    /// The types of the columns, by relation.
    types: BTreeMap<u32, Vec<u32>>,
}

impl TextConverter {
    /// Opens the session. Errors as [`Connection::connect`].
    pub async fn connect(config: &Config) -> Result<Self> {
        let connection = Connection::connect(&with_value_settings(config), false).await?;
        Ok(Self { connection, types: BTreeMap::new() })
    }

    /// Records the column types of a relation for the rows that follow.
    pub fn relation(&mut self, relation: &Relation) {
        let types = relation.columns.iter().map(|column| column.type_oid).collect();
        self.types.insert(relation.id, types);
    }

    /// The same row message with its values in text form, and whether some values were too long to convert.
    ///
    /// Fails if the message is malformed, or if the server cannot convert a value for another reason.
    pub async fn row(&mut self, message: &[u8]) -> Result<(Bytes, bool)> {
        let malformed = |error: pgoutput::DecodeError| Error::protocol(error.to_string());
        let Message::Change(change) = pgoutput::decode(message).map_err(malformed)? else {
            return Ok((Bytes::copy_from_slice(message), false));
        };
        let types = self.types.get(&change.relation()).cloned().unwrap_or_default();
        let tuples = tuples(&change);
        let values = tuples.iter().flat_map(|(_, tuple)| tuple.iter().enumerate());
        let binaries: Vec<_> = values
            .filter_map(|(place, value)| {
                Some((types.get(place).copied().unwrap_or(0), binary(value)?))
            })
            .collect();
        let mut texts = vec![None; binaries.len()];
        let (short, long): (Vec<_>, Vec<_>) =
            (0..binaries.len()).partition(|at| binaries[*at].1.len() <= SHORT_BYTES);
        for places in short.chunks(VALUES_MAX) {
            let values: Vec<_> = places.iter().map(|at| binaries[*at]).collect();
            let told = self.texts(&values).await?;
            places.iter().zip(told).for_each(|(at, text)| texts[*at] = Some(text));
        }
        for at in long.into_iter().filter(|at| binaries[*at].1.len() < LARGE_BYTES) {
            match self.texts(&[binaries[at]]).await {
                Ok(told) => texts[at] = told.into_iter().next(),
                Err(error) if is_too_long(&error) => {}
                Err(error) => return Err(error),
            }
        }
        let stay = texts.iter().any(Option::is_none);
        let mut texts = texts.into_iter();
        let mut told = BytesMut::with_capacity(message.len());
        told.put_slice(&message[..5]);
        for (kind, tuple) in tuples {
            let text = |value: &Value<'_>| binary(value).and_then(|_| texts.next()?);
            put_tuple(&mut told, kind, tuple, text);
        }
        Ok((told.freeze(), stay))
    }

    async fn texts(&mut self, values: &[(u32, &[u8])]) -> Result<Vec<Bytes>> {
        let places: Vec<_> = (1..=values.len()).map(|at| format!("${at}")).collect();
        let types: Vec<_> = values.iter().map(|(kind, _)| *kind).collect();
        let buffer = self.connection.writer().buffer();
        frontend::parse(buffer, "", &format!("select {}", places.join(", ")), &types)?;
        frontend::bind_binary(buffer, "", values.iter().map(|(_, value)| *value))?;
        frontend::execute(buffer);
        frontend::sync(buffer);
        self.connection.writer().flush().await?;
        let (mut row, mut failed) = (Vec::new(), None);
        loop {
            let (tag, body) = self.connection.reader().next().await?;
            match tag {
                backend::DATA_ROW => {
                    let told = Row::parse(&body)?;
                    row =
                        told.values().iter().map(|text| text.clone().unwrap_or_default()).collect();
                }
                backend::ERROR_RESPONSE => {
                    failed = Some(Error::server(
                        "could not convert values to text",
                        ServerError::parse(&body),
                    ));
                }
                backend::READY_FOR_QUERY => return failed.map_or(Ok(row), Err),
                _ => {}
            }
        }
    }
}

/// Whether the conversion failed because the text would exceed 1 GiB.
pub fn is_too_long(error: &Error) -> bool {
    error.server_error().is_some_and(|error| match error.sqlstate.as_str() {
        "54000" => true,
        // This message is never translated.
        "XX000" => error.message.contains("invalid memory alloc request size"),
        _ => false,
    })
}

/// The tuples of a change in message order, each with its tag.
fn tuples<'c, 'v>(change: &'c Change<'v>) -> Vec<(u8, &'c Tuple<'v>)> {
    let (old, new) = change.rows();
    let old = old.map(|old| match old {
        OldTuple::Key(key) => (b'K', key),
        OldTuple::Full(row) => (b'O', row),
    });
    old.into_iter().chain(new.map(|new| (b'N', new))).collect()
}

/// The bytes of a value in binary form.
fn binary<'v>(value: &Value<'v>) -> Option<&'v [u8]> {
    match value {
        Value::Binary(bytes) => Some(bytes),
        Value::Text(_) | Value::Null | Value::Unchanged => None,
    }
}

/// Appends a tuple with its tag. The result of `text` replaces a value.
pub(crate) fn put_tuple(
    message: &mut impl BufMut,
    kind: u8,
    tuple: &[Value<'_>],
    mut text: impl FnMut(&Value<'_>) -> Option<Bytes>,
) {
    message.put_u8(kind);
    message.put_u16(tuple.len() as u16);
    for value in tuple {
        let told = text(value);
        let (kind, bytes) = match (&told, value) {
            (Some(text), _) => (b't', Some(&text[..])),
            (None, Value::Text(bytes)) => (b't', Some(*bytes)),
            (None, Value::Binary(bytes)) => (b'b', Some(*bytes)),
            (None, Value::Null) => (b'n', None),
            (None, Value::Unchanged) => (b'u', None),
        };
        message.put_u8(kind);
        if let Some(bytes) = bytes {
            message.put_u32(bytes.len() as u32);
            message.put_slice(bytes);
        }
    }
}
