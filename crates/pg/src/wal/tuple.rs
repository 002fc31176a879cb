//! Splits a heap tuple of the WAL into its datums, and reassembles its TOAST values.

use std::collections::BTreeMap;

use bytes::{Buf as _, Bytes};

use super::record::{take, u32_at};

/// The size of the largest value or row that fits into a protocol message, with room for the message's other fields.
pub const ROW_BYTES_MAX: usize = (1 << 30) - (1 << 20);

/// The first byte and the size of a pointer to a TOAST value.
const TOAST_POINTER_TAG: u8 = 1;
const TOAST_POINTER_BYTES: usize = 18;

/// A row in the storage format of its table.
pub struct HeapTuple {
    /// The number of attributes, including dropped ones, that the table had when the row was formed.
    pub attributes: usize,
    null_bitmap: Option<Bytes>,
    data: Bytes,
}

/// How an attribute is stored.
#[derive(Clone, Copy, Debug)]
pub struct Storage {
    /// The attribute's size; `None` for a variable-length type.
    pub bytes: Option<usize>,
    /// The attribute's alignment in bytes.
    pub alignment: usize,
}

/// A stored value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Datum {
    /// SQL NULL.
    Null,
    /// A TOAST value that was not written with this row.
    Unchanged,
    /// The value, which may be compressed.
    Stored(Bytes),
}

/// The TOAST values that precede a row in the WAL, by ID.
#[derive(Default)]
pub struct ToastValues {
    values: BTreeMap<u32, Vec<Bytes>>,
    bytes: usize,
}

impl ToastValues {
    /// Appends a chunk. Beyond [`ROW_BYTES_MAX`], values are left incomplete.
    pub fn push(&mut self, id: u32, chunk: Bytes) {
        self.bytes += chunk.len();
        self.values.entry(id).or_default().extend((self.bytes <= ROW_BYTES_MAX).then_some(chunk));
    }

    /// The value to which a `varatt_external` points; `None` if it is incomplete.
    fn resolve(&self, pointer: &[u8]) -> Option<Datum> {
        let Some(chunks) = self.values.get(&u32_at(pointer, 10)?) else {
            return Some(Datum::Unchanged);
        };
        let (raw_bytes, stored_bytes) =
            (u32_at(pointer, 2)?, 4 + (u32_at(pointer, 6)? & 0x3FFF_FFFF));
        let header = (stored_bytes << 2) | (u32::from(stored_bytes < raw_bytes) << 1);
        let mut value = header.to_le_bytes().to_vec();
        chunks.iter().for_each(|chunk| value.extend_from_slice(chunk));
        (value.len() == stored_bytes as usize).then(|| Datum::Stored(value.into()))
    }
}

impl HeapTuple {
    /// The size of `xl_heap_header`.
    pub(super) const HEADER_BYTES: usize = 5;

    pub(super) fn parse(mut raw: Bytes) -> Option<Self> {
        const HEAP_NATTS_MASK: u16 = 0x07FF;
        const HEAP_HASNULL: u16 = 1;
        const SIZEOF_HEAP_TUPLE_HEADER: usize = 23;

        let mut header = take(&mut raw, Self::HEADER_BYTES)?;
        let attributes = usize::from(header.get_u16_le() & HEAP_NATTS_MASK);
        let has_nulls = header.get_u16_le() & HEAP_HASNULL != 0;
        let bitmap =
            take(&mut raw, usize::from(header.get_u8()).checked_sub(SIZEOF_HEAP_TUPLE_HEADER)?)?;
        Some(Self { attributes, null_bitmap: has_nulls.then_some(bitmap), data: raw })
    }

    /// The value ID and the data of a TOAST table's row.
    pub(super) fn toast_chunk(mut self) -> Option<(u32, Bytes)> {
        let id = take(&mut self.data, 8)?.get_u32_le();
        let header_bytes = if *self.data.first()? & 1 == 0 { 4 } else { 1 };
        take(&mut self.data, header_bytes)?;
        Some((id, self.data))
    }

    /// One datum per attribute of the tuple. `None` if the tuple does not match `layout` exactly, or if one of its
    /// TOAST values is incomplete.
    pub fn datums(&self, layout: &[Storage], toast: &ToastValues) -> Option<Vec<Datum>> {
        let (mut datums, mut rest) = (Vec::new(), self.data.clone());
        for (index, storage) in layout.get(..self.attributes)?.iter().enumerate() {
            if let Some(bitmap) = &self.null_bitmap
                && *bitmap.get(index / 8)? & (1_u8 << (index % 8)) == 0
            {
                datums.push(Datum::Null);
                continue;
            }
            // A value with a one-byte header is not aligned. Padding bytes are zero.
            if storage.bytes.is_some() || *rest.first()? == 0 {
                let offset = self.data.len() - rest.len();
                take(&mut rest, offset.next_multiple_of(storage.alignment) - offset)?;
            }
            let length = match (storage.bytes, *rest.first()?) {
                (Some(bytes), _) => bytes,
                (None, TOAST_POINTER_TAG) => {
                    datums.push(toast.resolve(&take(&mut rest, TOAST_POINTER_BYTES)?)?);
                    continue;
                }
                (None, first) if first & 1 == 1 => usize::from(first >> 1),
                (None, _) => u32_at(&rest, 0)? as usize >> 2,
            };
            datums.push(Datum::Stored(take(&mut rest, length)?));
        }
        rest.is_empty().then_some(datums)
    }
}

/// The stored form of an array with one element, without its length word. Unlike the datum, it names its type.
pub fn singleton_array(type_oid: u32, datum: &[u8]) -> Bytes {
    let (dimensions, null_bitmap_offset, elements, lower_bound) = (1, 0, 1, 1);
    let header =
        [dimensions, null_bitmap_offset, type_oid, elements, lower_bound].map(u32::to_le_bytes);
    [header.as_flattened(), datum].concat().into()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    const INTEGER: Storage = Storage { bytes: Some(4), alignment: 4 };
    const TEXT: Storage = Storage { bytes: None, alignment: 4 };

    #[test]
    fn a_tuple_is_split_only_by_its_own_layout() {
        // The row ('a', null, 7).
        let raw = Bytes::from_static(b"\x03\0\x01\0\x18\x05\x05a\0\0\x07\0\0\0");
        let (tuple, toast) = (HeapTuple::parse(raw).unwrap(), ToastValues::default());
        let stored = |bytes: &'static [u8]| Datum::Stored(Bytes::from_static(bytes));
        let datums = tuple.datums(&[TEXT, INTEGER, INTEGER, TEXT], &toast).unwrap();
        assert_eq!(datums, [stored(b"\x05a"), Datum::Null, stored(b"\x07\0\0\0")]);
        assert_eq!(tuple.datums(&[TEXT, INTEGER], &toast), None);
        assert_eq!(tuple.datums(&[TEXT, INTEGER, TEXT], &toast), None);
    }

    #[test]
    fn an_incomplete_toast_value_is_not_reported_as_unchanged() {
        let (pointer, mut toast) =
            (b"\x01\x12\x06\0\0\0\x02\0\0\0\x09\0\0\0\0\0\0\0", ToastValues::default());
        assert_eq!(toast.resolve(pointer), Some(Datum::Unchanged));
        toast.push(9, Bytes::from_static(b"a"));
        assert_eq!(toast.resolve(pointer), None);
        toast.push(9, Bytes::from_static(b"b"));
        assert_eq!(
            toast.resolve(pointer),
            Some(Datum::Stored(Bytes::from_static(b"\x18\0\0\0ab")))
        );
    }
}
