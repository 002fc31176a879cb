//! One message of a client, of which only a part may have arrived.

use crate::wire::messages::{Failure, HEADER_BYTES, header, split_text, violation};

/// The names before a Bind's values must end within this many bytes.
pub(crate) const NAMES_BYTES_MAX: usize = 8 * 1024;

/// A message whose header has arrived.
#[derive(Clone, Copy, Default)]
pub(crate) struct Message<'a> {
    pub(crate) tag: u8,
    /// The length of the body.
    pub(crate) length: usize,
    /// The client's unprocessed input, which begins with this message.
    pub(crate) input: &'a [u8],
}

/// The start of a Bind.
#[derive(Clone, Copy)]
pub(crate) struct BindNames<'a> {
    pub(crate) portal: &'a [u8],
    pub(crate) statement: &'a [u8],
}

impl BindNames<'_> {
    /// The offset of the values in the body.
    pub(crate) fn end(self) -> usize {
        self.portal.len() + self.statement.len() + 2
    }
}

impl<'a> Message<'a> {
    /// The first message of the input.
    ///
    /// # Errors
    /// The header is invalid.
    pub(crate) fn first(input: &'a [u8]) -> Result<Option<Self>, Failure> {
        Ok(header(input)?.map(|(tag, length)| Self { tag, length, input }))
    }

    /// The body, if it is complete.
    pub(crate) fn body(self) -> Option<&'a [u8]> {
        self.input.get(HEADER_BYTES..HEADER_BYTES + self.length)
    }

    /// The part of the body that has arrived.
    pub(crate) fn received(self) -> &'a [u8] {
        self.body().or(self.input.get(HEADER_BYTES..)).unwrap_or_default()
    }

    /// The query string of a Query, if it is complete.
    pub(crate) fn query(self) -> Option<&'a [u8]> {
        self.body().map(|body| body.strip_suffix(b"\0").unwrap_or(body))
    }

    /// The part of the body that has arrived and can contain the names of a portal and a statement.
    pub(crate) fn head(self) -> &'a [u8] {
        let received = self.received();
        &received[..received.len().min(NAMES_BYTES_MAX)]
    }

    /// Whether all of [`Self::head`] has arrived.
    pub(crate) fn has_head(self) -> bool {
        self.head().len() == self.length.min(NAMES_BYTES_MAX)
    }

    /// The names in a Bind; `None` if they are incomplete or malformed.
    ///
    /// # Errors
    /// The names are too long.
    pub(crate) fn bind_names(self) -> Result<Option<BindNames<'a>>, Failure> {
        let names = split_text(self.head())
            .and_then(|(portal, rest)| Some(BindNames { portal, statement: split_text(rest)?.0 }));
        if names.is_none() && self.has_head() && self.length > NAMES_BYTES_MAX {
            return Err(violation(format!("names in Bind message exceed {NAMES_BYTES_MAX} bytes")));
        }
        Ok(names)
    }

    /// This message and those that have arrived behind it.
    pub(crate) fn and_following(self) -> impl Iterator<Item = Self> {
        std::iter::successors(Some(self), |it| {
            Self::first(it.input.get(HEADER_BYTES + it.length..)?).ok().flatten()
        })
    }

    /// Whether the input ends with this message.
    pub(crate) fn is_last(self) -> bool {
        self.input.len() == HEADER_BYTES + self.length
    }
}
