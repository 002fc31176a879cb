//! Builds arrays in PostgreSQL's binary format (`array_send`), element by element, from values in text format.

use anyhow::{Result, bail};
use synapsedb_core::change::Value;

use super::element::Element;

/// Bytes before the first element.
const HEADER: usize = 20;
/// The position of the element count.
const COUNT: std::ops::Range<usize> = 12..16;

/// A one-dimensional array whose elements may be NULL.
pub(crate) struct Array {
    element: Element,
    bytes: Vec<u8>,
    elements: u32,
    /// Where the last element begins.
    last: usize,
}

impl Array {
    pub(crate) fn new(element: Element) -> Self {
        let mut bytes = Vec::with_capacity(1024);
        // Dimensions, whether there may be NULLs, the type, the number of elements, the first subscript.
        for word in [1, 1, element.oid(), 0, 1] {
            bytes.extend_from_slice(&word.to_be_bytes());
        }
        Self { element, last: bytes.len(), bytes, elements: 0 }
    }

    /// An array of one text, or a single NULL.
    pub(crate) fn of_text(text: Option<String>) -> Self {
        let mut array = Self::new(Element::Text);
        let value = text.as_ref().map_or(Value::Null, |text| Value::Text(text.as_bytes()));
        array.push(value).expect("the text is shorter than 4 GiB");
        array
    }

    /// Appends a value, and returns whether it could be parsed as an element.
    ///
    /// # Errors
    /// The stream has omitted the value, or it is longer than 4 GiB.
    pub(crate) fn push(&mut self, value: Value<'_>) -> Result<bool> {
        let start = self.bytes.len();
        match value {
            Value::Null => self.bytes.extend_from_slice(&(-1i32).to_be_bytes()),
            Value::Text(text) => {
                self.bytes.extend_from_slice(&[0; 4]);
                if !self.element.encode(text, &mut self.bytes) {
                    self.bytes.truncate(start);
                    return Ok(false);
                }
                let length = u32::try_from(self.bytes.len() - start - 4)?;
                self.bytes[start..start + 4].copy_from_slice(&length.to_be_bytes());
            }
            // A large value needs its own statement.
            Value::Binary(_) => return Ok(false),
            Value::Unchanged => bail!("a row in the replication stream is missing a value"),
        }
        (self.last, self.elements) = (start, self.elements + 1);
        Ok(true)
    }

    /// Appends an element that is in binary form already.
    pub(crate) fn push_binary<const LENGTH: usize>(&mut self, element: &[u8; LENGTH]) {
        self.last = self.bytes.len();
        self.bytes.extend_from_slice(&(LENGTH as u32).to_be_bytes());
        self.bytes.extend_from_slice(element);
        self.elements += 1;
    }

    /// Removes the last element.
    pub(crate) fn pop(&mut self) {
        self.bytes.truncate(self.last);
        self.elements -= 1;
    }

    /// Truncates the array to this many elements.
    pub(crate) fn keep(&mut self, elements: u32) {
        let mut end = HEADER;
        for _ in 0..elements {
            self.last = end;
            let length = self.bytes[end..end + 4].try_into().map_or(-1, i32::from_be_bytes);
            end += 4 + usize::try_from(length).unwrap_or(0);
        }
        self.bytes.truncate(end);
        self.elements = elements;
    }

    /// Replaces an element, and returns the old value. All elements must have eight bytes and not be NULL.
    pub(crate) fn replace(&mut self, element: u32, number: i64) -> i64 {
        let start = HEADER + element as usize * 12 + 4;
        let place = &mut self.bytes[start..start + 8];
        let before = place.try_into().map_or(0, i64::from_be_bytes);
        place.copy_from_slice(&number.to_be_bytes());
        before
    }

    pub(crate) fn len_bytes(&self) -> usize {
        self.bytes.len()
    }

    /// The array as a binary parameter.
    pub(crate) fn finish(mut self) -> Vec<u8> {
        self.bytes[COUNT].copy_from_slice(&self.elements.to_be_bytes());
        self.bytes
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn trailing_elements_can_be_removed() {
        let of = |texts: &[Option<&'static str>]| {
            let mut array = Array::new(Element::Text);
            for text in texts {
                let value = text.map_or(Value::Null, |text| Value::Text(text.as_bytes()));
                assert!(array.push(value).unwrap());
            }
            array
        };
        let all = [Some("a"), None, Some(""), Some("long"), None];
        for kept in 0..=all.len() {
            let mut array = of(&all);
            array.keep(kept as u32);
            assert_eq!(array.finish(), of(&all[..kept]).finish());
        }
        let mut array = of(&all);
        array.keep(4);
        array.pop();
        assert_eq!(array.finish(), of(&all[..3]).finish());
    }

    #[test]
    fn replace_overwrites_an_element_and_returns_its_old_value() {
        let of = |numbers: [i64; 3]| {
            let mut array = Array::new(Element::Timestamptz);
            numbers.iter().for_each(|number| array.push_binary(&number.to_be_bytes()));
            array
        };
        let mut array = of([1, -2, 3]);
        assert_eq!(array.replace(1, i64::MIN), -2);
        assert_eq!(array.finish(), of([1, i64::MIN, 3]).finish());
    }
}
