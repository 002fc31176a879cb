//! Collects keys into batches, each of which is looked up by one statement.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::{BufMut as _, BytesMut};
use synapsedb_core::change::Value;
use synapsedb_core::prefetch::FramePosition;
use tokio_postgres::types::{Format, IsNull, ToSql, Type, to_sql_checked};

use super::lookup::Lookup;

/// The maximum number of keys in a batch. A session reads the pages of a batch serially, so larger batches save CPU
/// time but increase the replication lag.
const KEYS_MAX: u64 = 32;
/// Longer keys are not prefetched.
const KEY_BYTES_MAX: usize = 1024;

/// The waiting batches, in the order of their first keys.
pub(super) type Queue = VecDeque<Batch>;

/// Keys of one index.
pub(super) struct Batch {
    pub(super) lookup: Arc<Lookup>,
    pub(super) arrays: Vec<TextArray>,
    pub(super) keys: u64,
    /// The frame of the last key.
    pub(super) frame: FramePosition,
}

/// The elements of an array of any type, in text format.
#[derive(Clone, Debug, Default)]
pub(super) struct TextArray(Vec<u8>);

/// Queues the key of a row, unless the key is too long or has a null or omitted value.
pub(super) fn enqueue(
    queue: &mut Queue,
    lookup: &Arc<Lookup>,
    row: &[Value<'_>],
    frame: FramePosition,
) {
    let key = lookup.columns.iter().map(|column| match row.get(*column)? {
        Value::Text(text) => Some(*text),
        Value::Null | Value::Unchanged | Value::Binary(_) => None,
    });
    let bytes: Option<usize> = key.clone().map(|text| text.map(<[u8]>::len)).sum();
    if bytes.is_none_or(|bytes| bytes > KEY_BYTES_MAX) {
        return;
    }
    let last = queue.iter().rposition(|batch| Arc::ptr_eq(&batch.lookup, lookup));
    let index = last.filter(|last| queue[*last].keys < KEYS_MAX).unwrap_or(queue.len());
    if index == queue.len() {
        let arrays = vec![TextArray::default(); lookup.columns.len()];
        queue.push_back(Batch { lookup: lookup.clone(), arrays, keys: 0, frame });
    }
    let batch = &mut queue[index];
    batch.arrays.iter_mut().zip(key.flatten()).for_each(|(array, text)| array.push(text));
    (batch.keys, batch.frame) = (batch.keys + 1, frame);
}

impl TextArray {
    fn push(&mut self, text: &[u8]) {
        if !self.0.is_empty() {
            self.0.push(b',');
        }
        self.0.push(b'"');
        for &byte in text {
            if matches!(byte, b'"' | b'\\') {
                self.0.push(b'\\');
            }
            self.0.push(byte);
        }
        self.0.push(b'"');
    }
}

impl ToSql for TextArray {
    fn to_sql(
        &self,
        _: &Type,
        out: &mut BytesMut,
    ) -> Result<IsNull, Box<dyn std::error::Error + Sync + Send>> {
        out.put_u8(b'{');
        out.put_slice(&self.0);
        out.put_u8(b'}');
        Ok(IsNull::No)
    }

    fn accepts(_: &Type) -> bool {
        true
    }

    fn encode_format(&self, _: &Type) -> Format {
        Format::Text
    }

    to_sql_checked!();
}

#[cfg(test)]
mod tests {
    use synapsedb_core::lsn::Lsn;

    use super::*;

    #[test]
    fn complete_keys_are_escaped_and_split_into_batches() {
        let lookup = Arc::new(Lookup { columns: vec![1, 0], ..Lookup::default() });
        let (mut queue, long) = (Queue::new(), [b'x'; KEY_BYTES_MAX]);
        for _ in 0..KEYS_MAX + 2 {
            for value in [Value::Null, Value::Text(&long), Value::Text(br#"a"\"#)] {
                enqueue(&mut queue, &lookup, &[value, Value::Text(b"1")], (Lsn(1), 0));
            }
        }
        assert_eq!(queue.iter().map(|batch| batch.keys).collect::<Vec<_>>(), [KEYS_MAX, 2]);
        assert_eq!(queue[1].arrays[0].0, br#""1","1""#);
        assert_eq!(queue[1].arrays[1].0, br#""a\"\\","a\"\\""#);
    }
}
