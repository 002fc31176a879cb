//! Copies a message field by field, and converts its text.

use bytes::{BufMut as _, BytesMut};

use super::binary::{self, Content};
use super::charset::Charset;

/// The direction of a message.
#[derive(Clone, Copy)]
pub(super) enum Direction {
    FromServer,
    ToServer,
}

/// A cursor over the body of a message. Its methods return `None` if the body is malformed.
pub(super) struct Fields<'a> {
    pub(super) rest: &'a [u8],
    pub(super) out: &'a mut BytesMut,
    pub(super) charset: &'a Charset,
    pub(super) direction: Direction,
    /// The first character that the database encoding lacks. A NUL byte, which the server rejects, replaces it.
    pub(super) missing: Option<char>,
}

impl<'a> Fields<'a> {
    pub(super) fn copy(&mut self, bytes: usize) -> Option<&'a [u8]> {
        let copied = self.rest.split_off(..bytes)?;
        self.out.put_slice(copied);
        Some(copied)
    }

    pub(super) fn u8(&mut self) -> Option<u8> {
        self.copy(1)?.first().copied()
    }

    pub(super) fn u16(&mut self) -> Option<u16> {
        Some(u16::from_be_bytes(self.copy(2)?.try_into().ok()?))
    }

    pub(super) fn u32(&mut self) -> Option<u32> {
        Some(u32::from_be_bytes(self.copy(4)?.try_into().ok()?))
    }

    /// Converts a NUL-terminated string.
    pub(super) fn string(&mut self) -> Option<()> {
        let end = self.rest.iter().position(|byte| *byte == 0)?;
        let string = self.rest.split_off(..=end)?;
        self.convert(string);
        Some(())
    }

    /// Converts the rest of the message, which has only text and ASCII bytes.
    pub(super) fn remaining_text(&mut self) -> Option<()> {
        let text = std::mem::take(&mut self.rest);
        self.convert(text);
        Some(())
    }

    /// Converts a value that follows its length.
    pub(super) fn value(&mut self, content: Content) -> Option<()> {
        let value = binary::take_value(&mut self.rest)?;
        self.out.put_i32(-1);
        let (Some(value), start) = (value, self.out.len()) else { return Some(()) };
        match content {
            Content::Text => self.convert(value),
            Content::TextArray => {
                let after = std::mem::replace(&mut self.rest, value);
                self.copy(binary::array_header_bytes(value)?)?;
                while !self.rest.is_empty() {
                    self.value(Content::Text)?;
                }
                self.rest = after;
            }
            Content::Opaque => self.out.put_slice(value),
        }
        // A value that overflows its length also exceeds the limit of its message.
        let length = (self.out.len() - start) as u32;
        self.out[start - 4..start].copy_from_slice(&length.to_be_bytes());
        Some(())
    }

    fn convert(&mut self, text: &[u8]) {
        match self.direction {
            _ if text.is_ascii() => self.out.put_slice(text),
            Direction::FromServer => self.charset.decode(text, self.out),
            Direction::ToServer => {
                if let Err(character) = self.charset.encode(text, self.out) {
                    self.missing.get_or_insert(character);
                    self.out.put_u8(0);
                }
            }
        }
    }
}
