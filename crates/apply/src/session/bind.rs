//! The Bind message of the extended query protocol, written without copying large values.

use anyhow::{Result, anyhow};
use bytes::{BufMut as _, Bytes};
use synapsedb_pg::conn::Writer;

use super::Parameter;

/// A value of this size or more is not copied if that can be avoided.
pub(crate) const SHARED_BYTES_MIN: usize = 64 << 10;

/// Buffers whose large values can be sent without a copy.
#[derive(Default)]
pub(super) struct SharedBuffers(Vec<Bytes>);

impl SharedBuffers {
    pub(super) fn add(&mut self, buffer: &Bytes) {
        if buffer.len() >= SHARED_BYTES_MIN {
            self.0.push(buffer.clone());
        }
    }

    /// The value as a part of its buffer, if it is large and lies within one.
    pub(super) fn slice(&self, value: &[u8]) -> Option<Bytes> {
        if value.len() < SHARED_BYTES_MIN {
            return None;
        }
        let range = value.as_ptr_range();
        let contains = |buffer: &&Bytes| {
            buffer.as_ptr_range().start <= range.start && range.end <= buffer.as_ptr_range().end
        };
        self.0.iter().rfind(contains).map(|buffer| buffer.slice_ref(value))
    }
}

/// Binds the unnamed portal to a statement, with results in text or binary format. Large values that lie within
/// `shared` are sent from there.
///
/// # Errors
/// The protocol cannot carry the parameters. Nothing has been written then.
pub(super) fn write(
    writer: &mut Writer,
    statement: &str,
    parameters: &[Parameter<'_>],
    shared: &SharedBuffers,
    binary_results: bool,
) -> Result<()> {
    let too_large = |_| anyhow!("a row has more columns or bytes than the protocol can carry");
    let values = parameters.iter().map(|parameter| match parameter {
        Parameter::Null => None,
        Parameter::Text(bytes) | Parameter::Binary(bytes) => Some(*bytes),
    });
    // Each value has a format and a length. The rest is the length, two terminators and two counts.
    let value_bytes: usize = values.clone().map(|value| 6 + value.map_or(0, <[u8]>::len)).sum();
    // No result format means text, and a single one applies to all columns.
    let result_formats: &[u8] = if binary_results { &[0, 1, 0, 1] } else { &[0, 0] };
    let length = 10 + statement.len() + value_bytes + result_formats.len();
    let length = i32::try_from(length).map_err(too_large)?;
    let count = u16::try_from(parameters.len()).map_err(too_large)?;
    let buffer = writer.buffer();
    buffer.put_u8(b'B');
    buffer.put_i32(length);
    buffer.put_u8(0);
    buffer.put_slice(statement.as_bytes());
    buffer.put_u8(0);
    buffer.put_u16(count);
    for parameter in parameters {
        buffer.put_u16(matches!(parameter, Parameter::Binary(_)).into());
    }
    buffer.put_u16(count);
    for value in values {
        writer.buffer().put_i32(value.map_or(-1, |bytes| bytes.len() as i32));
        let bytes = value.unwrap_or_default();
        match shared.slice(bytes) {
            Some(bytes) => writer.append_shared(bytes),
            None => writer.buffer().put_slice(bytes),
        }
    }
    writer.buffer().put_slice(result_formats);
    Ok(())
}
