//! Appends frontend messages to a buffer. The buffer is unchanged if a message cannot be encoded.

use bytes::{BufMut, BytesMut};

use super::{finish, message, put_string};
use crate::error::{Error, ErrorKind, Result};

/// Prepares `sql` under `name` (empty: the unnamed statement); a type OID of zero, or none, lets the server infer.
pub fn parse(buffer: &mut BytesMut, name: &str, sql: &str, types: &[u32]) -> Result<()> {
    let count = parameter_count(types.len())?;
    message(buffer, b'P', |buffer| {
        put_string(buffer, name)?;
        put_string(buffer, sql)?;
        buffer.put_u16(count);
        types.iter().for_each(|oid| buffer.put_u32(*oid));
        Ok(())
    })
}

/// Binds parameters in text form to a statement, as the unnamed portal with results in text form.
pub fn bind<'a>(
    buffer: &mut BytesMut,
    statement: &str,
    params: impl Iterator<Item = Option<&'a [u8]>>,
) -> Result<()> {
    let mut bind = Bind::begin(buffer, statement)?;
    params.for_each(|value| bind.param(value));
    bind.finish()
}

/// Binds parameters in binary form to a statement, as the unnamed portal with results in text form.
pub fn bind_binary<'a>(
    buffer: &mut BytesMut,
    statement: &str,
    params: impl ExactSizeIterator<Item = &'a [u8]>,
) -> Result<()> {
    let count = parameter_count(params.len())?;
    message(buffer, b'B', |buffer| {
        buffer.put_u8(0);
        put_string(buffer, statement)?;
        // One format code for all parameters: binary.
        buffer.put_slice(&[0, 1, 0, 1]);
        buffer.put_u16(count);
        for value in params {
            buffer.put_u32(value.len() as u32);
            buffer.put_slice(value);
        }
        buffer.put_u16(0);
        Ok(())
    })
}

/// A Bind message under construction (unnamed portal, everything in text form): values are written in place, so
/// that long ones need no buffer of their own. Dropped before [`Bind::finish`], it leaves the buffer as it was.
pub struct Bind<'a> {
    buffer: &'a mut BytesMut,
    start: usize,
    count_at: usize,
    count: usize,
    finished: bool,
}

impl<'a> Bind<'a> {
    /// Begins the message for a prepared statement.
    pub fn begin(buffer: &'a mut BytesMut, statement: &str) -> Result<Self> {
        let start = buffer.len();
        let mut bind = Self { buffer, start, count_at: 0, count: 0, finished: false };
        bind.buffer.put_u8(b'B');
        bind.buffer.put_u32(0);
        bind.buffer.put_u8(0);
        put_string(bind.buffer, statement)?;
        // No format codes: all parameters are text.
        bind.buffer.put_u16(0);
        bind.count_at = bind.buffer.len();
        bind.buffer.put_u16(0);
        Ok(bind)
    }

    /// Appends the next parameter, `None` being NULL.
    pub fn param(&mut self, value: Option<&[u8]>) {
        self.count += 1;
        match value {
            // A value over 2 GiB makes the whole message too long, which `finish` refuses.
            Some(value) => {
                self.buffer.put_u32(value.len() as u32);
                self.buffer.put_slice(value);
            }
            None => self.buffer.put_i32(-1),
        }
    }

    /// Ends the message.
    ///
    /// Errors ([`ErrorKind::Encode`]) on more than 65535 parameters or 2 GiB.
    pub fn finish(mut self) -> Result<()> {
        let count = parameter_count(self.count)?;
        self.buffer[self.count_at..self.count_at + 2].copy_from_slice(&count.to_be_bytes());
        self.buffer.put_u16(0);
        finish(self.buffer, self.start)?;
        self.finished = true;
        Ok(())
    }
}

impl Drop for Bind<'_> {
    fn drop(&mut self) {
        if !self.finished {
            self.buffer.truncate(self.start);
        }
    }
}

/// Runs the unnamed portal to its end.
pub fn execute(buffer: &mut BytesMut) {
    buffer.put_slice(b"E\0\0\0\x09\0\0\0\0\0");
}

/// Ends a pipeline: the server closes the implicit transaction and responds with ReadyForQuery.
pub fn sync(buffer: &mut BytesMut) {
    buffer.put_slice(b"S\0\0\0\x04");
}

/// Asks the server to flush its output, without ending the pipeline.
pub fn flush(buffer: &mut BytesMut) {
    buffer.put_slice(b"H\0\0\0\x04");
}

/// Appends a Terminate message.
pub fn terminate(buffer: &mut BytesMut) {
    buffer.put_slice(b"X\0\0\0\x04");
}

/// Runs one or more statements by the simple protocol.
pub fn query(buffer: &mut BytesMut, sql: &str) -> Result<()> {
    message(buffer, b'Q', |buffer| put_string(buffer, sql))
}

/// One piece of a COPY stream.
///
/// Errors ([`ErrorKind::Encode`]) when it is longer than 2 GiB.
pub fn copy_data(buffer: &mut BytesMut, data: &[u8]) -> Result<()> {
    message(buffer, b'd', |buffer| {
        buffer.put_slice(data);
        Ok(())
    })
}

/// The end of a COPY stream.
pub fn copy_done(buffer: &mut BytesMut) {
    buffer.put_slice(b"c\0\0\0\x04");
}

/// The start-up message of protocol 3.0.
///
/// Errors ([`ErrorKind::Encode`]) when a name or value holds a NUL byte or a name is empty.
pub fn startup<'a>(
    buffer: &mut BytesMut,
    parameters: impl Iterator<Item = (&'a str, &'a str)>,
) -> Result<()> {
    let mut body = BytesMut::new();
    body.put_u32(super::startup::PROTOCOL_3_0);
    for (name, value) in parameters {
        if name.is_empty() {
            return Err(Error::new(ErrorKind::Encode, "a session setting has an empty name"));
        }
        put_string(&mut body, name)?;
        put_string(&mut body, value)?;
    }
    body.put_u8(0);
    buffer.put_u32(body.len() as u32 + 4);
    buffer.put_slice(&body);
    Ok(())
}

/// A request to cancel another session's statement, which is sent on a separate connection.
pub fn cancel_request(buffer: &mut BytesMut, pid: u32, key: &[u8]) {
    buffer.put_u32(12 + key.len() as u32);
    buffer.put_u32(super::startup::CANCEL_CODE);
    buffer.put_u32(pid);
    buffer.put_slice(key);
}

fn parameter_count(count: usize) -> Result<u16> {
    u16::try_from(count).map_err(|_| {
        let text = format!("too many parameters in a statement: {count} (the limit is 65535)");
        Error::new(ErrorKind::Encode, text)
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use postgres_protocol::IsNull;
    use postgres_protocol::message::frontend as reference;
    use proptest::prelude::*;

    proptest! {
        /// The same bytes as the library that `tokio-postgres` uses.
        #[test]
        fn messages_match_the_postgres_protocol_crate(
            name in "[a-z]{0,9}", sql in "[^\0]{0,60}", types: Vec<u32>,
            params: Vec<Option<Vec<u8>>>,
        ) {
            let (mut ours, mut theirs) = (BytesMut::new(), BytesMut::new());
            parse(&mut ours, &name, &sql, &types).unwrap();
            reference::parse(&name, &sql, types, &mut theirs).unwrap();
            bind(&mut ours, &name, params.iter().map(|value| value.as_deref())).unwrap();
            let write = |value: &Option<Vec<u8>>, buffer: &mut BytesMut| match value {
                Some(value) => {
                    buffer.put_slice(value);
                    Ok(IsNull::No)
                }
                None => Ok(IsNull::Yes),
            };
            assert!(reference::bind("", &name, [], &params, write, [], &mut theirs).is_ok());
            execute(&mut ours);
            reference::execute("", 0, &mut theirs).unwrap();
            query(&mut ours, &sql).unwrap();
            reference::query(&sql, &mut theirs).unwrap();
            sync(&mut ours);
            reference::sync(&mut theirs);
            flush(&mut ours);
            reference::flush(&mut theirs);
            terminate(&mut ours);
            reference::terminate(&mut theirs);
            copy_done(&mut ours);
            reference::copy_done(&mut theirs);
            startup(&mut ours, [("user", name.as_str())].into_iter()).unwrap();
            reference::startup_message([("user", name.as_str())], &mut theirs).unwrap();
            cancel_request(&mut ours, 7, &9i32.to_be_bytes());
            reference::cancel_request(7, 9, &mut theirs);
            assert_eq!(ours, theirs);
        }
    }

    #[test]
    fn an_encoding_error_leaves_the_buffer_unchanged() {
        let mut buffer = BytesMut::from("before");
        assert!(query(&mut buffer, "a\0b").is_err());
        assert!(bind(&mut buffer, "a\0b", std::iter::empty()).is_err());
        assert!(bind(&mut buffer, "s", std::iter::repeat_n(None, 65536)).is_err());
        assert!(parse(&mut buffer, "", "", &[0; 65536]).is_err());
        assert_eq!(&buffer[..], b"before");
        bind(&mut buffer, "s", std::iter::repeat_n(None, 65535)).unwrap();
    }
}
