//! Logical replication: slot management and streaming from a slot.
//!
//! A [`Stream`] must be read and confirmed continuously. A server that is shutting down waits until the clients of its
//! WAL senders have confirmed everything sent, and a server disconnects a client that is silent for
//! `wal_sender_timeout`.

use std::time::{SystemTime, UNIX_EPOCH};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use synapsedb_core::lsn::Lsn;
use synapsedb_core::time::Timestamp;

use crate::config::Config;
use crate::conn::{CancelToken, Connection, Reader, Writer};
use crate::error::{Error, ErrorKind, Result};
use crate::wire::backend::{self, Row, ServerError};
use crate::wire::frontend;
use crate::{client, quote};

/// The size of the kind, the two positions and the time that precede a message of the output plugin.
const DATA_HEADER_BYTES: usize = 25;

/// Settings that make the text form of values exact and the same on every server.
const VALUE_SETTINGS: [(&str, &str); 8] = [
    ("datestyle", "ISO"),
    ("intervalstyle", "postgres"),
    ("timezone", "UTC"),
    ("extra_float_digits", "3"),
    ("bytea_output", "hex"),
    ("lc_monetary", "C"),
    ("quote_all_identifiers", "off"),
    // So that a value which is the name of an object, such as a `regclass`, has its schema.
    ("search_path", "pg_catalog, pg_temp"),
];

/// Who a server is (`IDENTIFY_SYSTEM`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SystemIdentity {
    /// The number made by initdb, which all copies of the data directory share.
    pub system_identifier: String,
    /// The timeline, which changes with promotion and point-in-time recovery.
    pub timeline: u32,
    /// The end of the flushed WAL.
    pub lsn: Lsn,
}

/// Asks a server who it is.
pub async fn identify(config: &Config) -> Result<SystemIdentity> {
    let mut connection = Connection::connect(config, true).await?;
    let identity = identify_on(&mut connection).await;
    connection.close().await;
    identity
}

async fn identify_on(connection: &mut Connection) -> Result<SystemIdentity> {
    let rows = connection.query("IDENTIFY_SYSTEM").await;
    let row = only_row("could not identify the server", rows)?;
    let read = || {
        Some(SystemIdentity {
            system_identifier: row.text(0)?.to_owned(),
            timeline: row.text(1)?.parse().ok()?,
            lsn: row.text(2)?.parse().ok()?,
        })
    };
    read().ok_or_else(|| Error::protocol("unexpected response to IDENTIFY_SYSTEM"))
}

/// Makes a permanent logical slot for pgoutput and returns its consistent point: everything committed later is in its
/// stream. Waits for the transactions that run at the moment, without a limit of its own.
///
/// Errors with 42710 when the slot exists and 53400 when `max_replication_slots` is reached.
pub async fn create_slot(config: &Config, name: &str) -> Result<Lsn> {
    let mut connection = Connection::connect(config, true).await?;
    let slot = quote::ident(name);
    let sql = format!("CREATE_REPLICATION_SLOT {slot} LOGICAL pgoutput NOEXPORT_SNAPSHOT");
    let rows = connection.query(&sql).await;
    connection.close().await;
    let row = only_row(&format!("could not create replication slot {slot}"), rows)?;
    let point = row.text(1).and_then(|text| text.parse().ok());
    point.ok_or_else(|| Error::protocol("unexpected response to CREATE_REPLICATION_SLOT"))
}

/// A session in a transaction that sees exactly what was committed before the answered position. Values have the text
/// form of the stream there. Waits for the transactions that run at the moment, without a limit of its own.
pub async fn snapshot(config: &Config, slot: &str) -> Result<(client::Client, Lsn)> {
    let mut connection = Connection::connect(config, true).await?;
    let sql = format!(
        "CREATE_REPLICATION_SLOT {} TEMPORARY LOGICAL pgoutput EXPORT_SNAPSHOT",
        quote::ident(slot)
    );
    let row = only_row("could not export a snapshot", connection.query(&sql).await)?;
    let told = row.text(1).and_then(|text| text.parse().ok()).zip(row.text(2));
    let (lsn, name) =
        told.ok_or_else(|| Error::protocol("unexpected response to CREATE_REPLICATION_SLOT"))?;
    let client = client::connect(&with_value_settings(config)).await?;
    let sql = format!(
        "begin isolation level repeatable read read only; set transaction snapshot {}",
        quote::literal(name)
    );
    client
        .batch_execute(&sql)
        .await
        .map_err(|error| Error::protocol(format!("could not import a snapshot: {error}")))?;
    connection.close().await;
    Ok((client, lsn))
}

/// Drops a slot and lets go of the WAL it holds.
///
/// Errors with 42704 when there is none and 55006 (transient) while it is being streamed.
pub async fn drop_slot(config: &Config, name: &str) -> Result<()> {
    let mut connection = Connection::connect(config, true).await?;
    let slot = quote::ident(name);
    let dropped = connection.query(&format!("DROP_REPLICATION_SLOT {slot}")).await;
    connection.close().await;
    dropped
        .map_err(|error| error.while_doing(&format!("could not drop replication slot {slot}")))?;
    Ok(())
}

fn only_row(doing: &str, rows: Result<Vec<Row>>) -> Result<Row> {
    let mut rows = rows.map_err(|error| error.while_doing(doing))?;
    rows.pop().ok_or_else(|| Error::protocol(format!("{doing}: the server returned no rows")))
}

/// What a stream carries in addition to rows, and in which format.
#[derive(Clone, Copy, Debug, Default)]
pub struct StreamOptions {
    /// Logical messages.
    pub messages: bool,
    /// Values in binary form.
    pub binary: bool,
    /// Large transactions before they commit; see [`crate::pgoutput::streamed`].
    pub streaming: bool,
}

/// The same with the settings by which values have one text form.
pub fn with_value_settings(config: &Config) -> Config {
    let mut config = config.clone();
    let fixed = VALUE_SETTINGS.map(|(name, value)| (name.to_owned(), value.to_owned()));
    let own =
        |name: &str| !VALUE_SETTINGS.iter().any(|(fixed, _)| fixed.eq_ignore_ascii_case(name));
    config.options.retain(|(name, _)| own(name));
    config.options.extend(fixed);
    config
}

/// What comes out of a stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// One message of the output plugin.
    Data {
        /// Where the message's WAL begins; for Begin where its transaction began, zero for some kinds.
        wal_start: Lsn,
        /// How far the server has read.
        wal_end: Lsn,
        /// The message, for [`crate::pgoutput`]: a slice of the read buffer.
        body: Bytes,
    },
    /// A sign of life.
    Keepalive {
        /// How far the server has read and sent: with nothing in flight, this can be confirmed.
        wal_end: Lsn,
        /// Whether the server wants a [`Stream::confirm`] at once.
        reply_requested: bool,
    },
}

/// The stream of one logical slot.
pub struct Stream {
    reader: Reader,
    writer: Writer,
    cancel: CancelToken,
    identity: SystemIdentity,
}

impl Stream {
    /// Starts streaming a slot after `from` (or after what the slot has confirmed, if that is later; zero means the
    /// latter), for a publication, with logical messages if `messages`. Protocol version 1, or 2 if `streaming`;
    /// values in text form or, if `binary`, in binary form where their types have one; transactions of all origins.
    ///
    /// Errors with 42704 when there is no such slot, 55006 (transient) while another session streams it and
    /// 55000 when the server has removed WAL that the slot needs.
    pub async fn start(
        config: &Config,
        slot: &str,
        from: Lsn,
        publication: &str,
        StreamOptions { messages, binary, streaming }: StreamOptions,
    ) -> Result<Self> {
        let connection = Connection::connect(&with_value_settings(config), true).await?;
        let options = format!(
            "proto_version {}{}{}",
            if streaming { "'2', streaming 'on'" } else { "'1'" },
            if messages { ", messages 'true'" } else { "" },
            if binary { ", binary 'true'" } else { "" }
        );
        Self::start_on(connection, slot, from, publication, &options).await
    }

    /// Streams a temporary copy of the slot `source`, in which a prepared transaction is sent at its PREPARE; see
    /// [`crate::pgoutput::prepared`]. The stream contains every transaction that is prepared after this call. Unlike a
    /// new slot, a copy does not wait for running transactions.
    ///
    /// Errors with 53400 when `max_replication_slots` is reached.
    pub async fn start_two_phase(config: &Config, source: &str, publication: &str) -> Result<Self> {
        let mut connection = Connection::connect(&with_value_settings(config), true).await?;
        let slot = format!("{source}_prepare_{}", connection.backend_pid());
        let copy = format!(
            "select pg_catalog.pg_copy_logical_replication_slot({}, {}, true)",
            quote::literal(source),
            quote::literal(&slot)
        );
        let copied = connection.query(&copy).await;
        only_row(&format!("could not copy replication slot \"{source}\""), copied)?;
        let options = "proto_version '3', two_phase 'on', messages 'true'";
        Self::start_on(connection, &slot, Lsn::ZERO, publication, options).await
    }

    async fn start_on(
        mut connection: Connection,
        slot: &str,
        from: Lsn,
        publication: &str,
        options: &str,
    ) -> Result<Self> {
        let identity = identify_on(&mut connection).await?;
        let sql = format!(
            "START_REPLICATION SLOT {} LOGICAL {from} ({options}, publication_names '{}')",
            quote::ident(slot),
            // The replication grammar knows plain literals only.
            quote::ident(publication).replace('\'', "''"),
        );
        let cancel = connection.cancel_token();
        let (mut reader, mut writer) = connection.split();
        frontend::query(writer.buffer(), &sql)?;
        writer.flush().await?;
        loop {
            let (tag, body) = reader.next().await?;
            match tag {
                backend::COPY_BOTH_RESPONSE => {
                    return Ok(Self { reader, writer, cancel, identity });
                }
                backend::ERROR_RESPONSE => {
                    let doing = format!("could not stream replication slot \"{slot}\" from {from}");
                    return Err(Error::server(doing, ServerError::parse(&body)));
                }
                backend::NOTICE_RESPONSE | backend::PARAMETER_STATUS => {}
                tag => return Err(unexpected(tag)),
            }
        }
    }

    /// Who the server was when the stream began.
    pub fn identity(&self) -> &SystemIdentity {
        &self.identity
    }

    /// The right to end the stream from elsewhere.
    pub fn cancel_token(&self) -> CancelToken {
        self.cancel.clone()
    }

    /// The next event. Cancel safe.
    ///
    /// Errors when the server ends the stream or the connection breaks; the stream is then over, and a new one from
    /// the last confirmed position repeats what was not confirmed.
    #[inline]
    pub async fn next(&mut self) -> Result<Event> {
        self.next_omitting(|_| false).await
    }

    /// Like [`Stream::next`], but may skip a large message of the output plugin without buffering it, if `is_unwanted`
    /// returns true for the part of it that has arrived.
    #[inline]
    pub async fn next_omitting(&mut self, is_unwanted: impl Fn(&[u8]) -> bool) -> Result<Event> {
        loop {
            if let Some(event) = self.try_next()? {
                return Ok(event);
            }
            self.reader.discard_large_if(|tag, body| {
                tag == backend::COPY_DATA
                    && body.first() == Some(&b'w')
                    && body.get(DATA_HEADER_BYTES..).is_some_and(&is_unwanted)
            })?;
            self.reader.fill().await?;
        }
    }

    /// The next event if it is here as a whole, without a system call.
    ///
    /// Errors as [`Stream::next`].
    #[inline]
    pub fn try_next(&mut self) -> Result<Option<Event>> {
        while let Some((tag, body)) = self.reader.try_next()? {
            if let Some(event) = read_event(tag, body)? {
                return Ok(Some(event));
            }
        }
        Ok(None)
    }

    /// Tells that nothing will be read for a while: until the next event is asked for, what arrives wakes nobody. The
    /// server sends message by message, and each would.
    ///
    /// Errors when the system does not let go of the socket; the stream is then over.
    pub fn rest(&mut self) -> Result<()> {
        self.reader.rest()
    }

    /// Tells the server what was written, flushed and applied; it forgets the WAL before `flushed`. Cancel safe in
    /// so far as the message is sent as a whole, by this call or the next one.
    pub async fn confirm(&mut self, written: Lsn, flushed: Lsn, applied: Lsn) -> Result<()> {
        put_status(self.writer.buffer(), [written, flushed, applied]);
        self.writer.flush().await
    }

    /// Ends the stream: the slot is free as soon as the server has seen it.
    pub async fn close(mut self) {
        frontend::copy_done(self.writer.buffer());
        self.writer.close().await;
    }
}

/// Appends what was written, flushed and applied.
pub(crate) fn put_status(buffer: &mut BytesMut, positions: [Lsn; 3]) {
    buffer.put_slice(b"d\0\0\0\x26r");
    for position in positions {
        buffer.put_u64(position.0);
    }
    buffer.put_i64(now().0);
    buffer.put_u8(0);
}

/// The local clock, which a status update carries for the server's statistics.
fn now() -> Timestamp {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Timestamp::from_unix_us(i64::try_from(since_epoch.as_micros()).unwrap_or(i64::MAX))
}

/// Reads a message of the stream; `None` for those that mean nothing here.
fn read_event(tag: u8, mut body: Bytes) -> Result<Option<Event>> {
    match tag {
        backend::COPY_DATA => {}
        backend::ERROR_RESPONSE => {
            return Err(Error::server(
                "could not read the replication stream",
                ServerError::parse(&body),
            ));
        }
        backend::COPY_DONE | backend::COMMAND_COMPLETE => {
            let text = "the server ended the replication stream because it is shutting down";
            return Err(Error::new(ErrorKind::Closed, text));
        }
        backend::NOTICE_RESPONSE | backend::PARAMETER_STATUS => return Ok(None),
        tag => return Err(unexpected(tag)),
    }
    // Data: kind, start, end, clock. Keepalive: kind, end, clock, whether a reply is wanted.
    match body.first() {
        Some(b'w') if body.len() >= DATA_HEADER_BYTES => {
            body.advance(1);
            let (wal_start, wal_end) = (Lsn(body.get_u64()), Lsn(body.get_u64()));
            body.advance(8);
            Ok(Some(Event::Data { wal_start, wal_end, body }))
        }
        Some(b'k') if body.len() == 18 => {
            let reply_requested = body[17] != 0;
            body.advance(1);
            Ok(Some(Event::Keepalive { wal_end: Lsn(body.get_u64()), reply_requested }))
        }
        _ => Err(Error::protocol("invalid message in the replication stream")),
    }
}

fn unexpected(tag: u8) -> Error {
    let tag = tag.escape_ascii();
    Error::protocol(format!("the server sent message '{tag}' in a replication stream"))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn keepalives() {
        let body = Bytes::from_static(b"k\0\0\0\0\0\0\0\x07\0\0\0\0\0\0\0\0\x01");
        let event = read_event(b'd', body).unwrap().unwrap();
        assert_eq!(event, Event::Keepalive { wal_end: Lsn(7), reply_requested: true });
    }

    proptest! {
        #[test]
        fn nothing_panics(tag: u8, body: Vec<u8>, kind in "[wk]") {
            let _ = read_event(tag, body.clone().into());
            let _ = read_event(b'd', [kind.as_bytes(), &body].concat().into());
        }

        #[test]
        fn data_round_trips(start: u64, end: u64, content: Vec<u8>) {
            let mut body = vec![b'w'];
            [start, end, 0].iter().for_each(|number| body.extend(number.to_be_bytes()));
            body.extend(&content);
            let expected =
                Event::Data { wal_start: Lsn(start), wal_end: Lsn(end), body: content.into() };
            assert_eq!(read_event(b'd', body.into()).unwrap(), Some(expected));
        }
    }
}
