//! Physical replication: base backups of a running server (`BASE_BACKUP`) and WAL streaming (`START_REPLICATION
//! PHYSICAL`).

use bytes::{Buf as _, Bytes};
use synapsedb_core::lsn::Lsn;

use crate::config::Config;
use crate::conn::{Connection, Reader, Writer};
use crate::error::{Error, ErrorKind, Result};
use crate::quote;
use crate::wire::backend::{self, Row, ServerError};
use crate::wire::frontend;

/// The options of a base backup.
#[derive(Clone, Debug)]
pub struct Options {
    /// The label in `backup_label`.
    pub label: String,
    /// The maximum transfer rate in bytes per second, from 32 KiB to 1 GiB; `None` for no limit.
    pub rate: Option<u64>,
    /// The manifest of an earlier backup of the server, for an incremental backup. Requires PostgreSQL 17 or later.
    pub since: Option<Bytes>,
}

/// The chunk size for uploading a manifest.
const MANIFEST_PIECE: usize = 1 << 20;

/// A part of a base backup. The order is: the archives with their data, the manifest, the end.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BackupChunk {
    /// A tar archive begins: the data directory, or a tablespace (`NNN.tar`).
    Archive {
        /// The archive's name.
        name: String,
    },
    /// The manifest begins; the following data belongs to it.
    Manifest,
    /// Bytes of the current archive or manifest.
    Data(Bytes),
    /// The end of the backup, which needs the WAL from its start through this position.
    End(Lsn),
}

/// A base backup that is being sent.
pub struct BaseBackup {
    reader: Reader,
    /// Dropping the writer ends the session.
    _writer: Writer,
    start: Lsn,
    timeline: u32,
    bytes: u64,
}

impl BaseBackup {
    /// Starts a base backup with an immediate checkpoint. Returns before the first archive arrives.
    ///
    /// Fails with the server's error if the server refuses.
    pub async fn start(config: &Config, options: &Options) -> Result<Self> {
        let label = options.label.replace('\'', "''");
        let rate = options.rate.map(|rate| format!(", MAX_RATE {}", rate / 1024));
        let sql = format!(
            "BASE_BACKUP (LABEL '{label}', PROGRESS true, CHECKPOINT 'fast', WAIT false, TABLESPACE_MAP true, \
             MANIFEST 'yes', MANIFEST_CHECKSUMS 'CRC32C'{}{})",
            rate.unwrap_or_default(),
            if options.since.is_some() { ", INCREMENTAL" } else { "" }
        );
        let connection = Connection::open(config, true, None).await?;
        let (mut reader, mut writer) = connection.split();
        if let Some(manifest) = &options.since {
            upload(&mut reader, &mut writer, manifest).await?;
        }
        frontend::query(writer.buffer(), &sql)?;
        writer.flush().await?;
        // The start, then one row for each tablespace and one for the data directory with its size in KiB.
        let mut rows = Vec::new();
        loop {
            let (tag, body) = reader.next().await?;
            match tag {
                backend::DATA_ROW => rows.push(Row::parse(&body)?),
                backend::COPY_OUT_RESPONSE => break,
                backend::ERROR_RESPONSE => {
                    return Err(Error::server(
                        "could not start a base backup",
                        ServerError::parse(&body),
                    ));
                }
                _ => {}
            }
        }
        let (start, sizes) = rows.split_first().ok_or_else(unknown)?;
        let timeline = start.text(1).and_then(|text| text.parse().ok()).ok_or_else(unknown)?;
        let start = start.text(0).and_then(|text| text.parse().ok()).ok_or_else(unknown)?;
        let size = |row: &Row| row.text(2).and_then(|text| text.parse::<u64>().ok()).unwrap_or(0);
        let bytes = sizes.iter().map(size).sum::<u64>().saturating_mul(1024);
        Ok(Self { reader, _writer: writer, start, timeline, bytes })
    }

    /// The position at which recovery of the backup starts.
    pub fn start_lsn(&self) -> Lsn {
        self.start
    }

    /// The timeline of the WAL.
    pub fn timeline(&self) -> u32 {
        self.timeline
    }

    /// The number of bytes that the server expects to send.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The next chunk. [`BackupChunk::End`] is the last one.
    ///
    /// Fails if the server aborts the backup, for example because of missing files or checksum failures. The backup is
    /// then unusable.
    pub async fn next(&mut self) -> Result<BackupChunk> {
        let mut end = None;
        loop {
            let (tag, mut body) = self.reader.next().await?;
            match tag {
                backend::COPY_DATA => {
                    let kind = if body.has_remaining() { body.get_u8() } else { 0 };
                    match kind {
                        b'd' => return Ok(BackupChunk::Data(body)),
                        b'm' => return Ok(BackupChunk::Manifest),
                        b'n' => {
                            let name = body.split(|byte| *byte == 0).next().unwrap_or_default();
                            let name = String::from_utf8_lossy(name).into_owned();
                            return Ok(BackupChunk::Archive { name });
                        }
                        b'p' => {}
                        _ => return Err(unknown()),
                    }
                }
                backend::DATA_ROW => {
                    end = Row::parse(&body)?.text(0).and_then(|text| text.parse().ok());
                }
                backend::ERROR_RESPONSE => {
                    return Err(Error::server(
                        "could not complete the base backup",
                        ServerError::parse(&body),
                    ));
                }
                backend::READY_FOR_QUERY => return end.map(BackupChunk::End).ok_or_else(unknown),
                _ => {}
            }
        }
    }
}

/// Uploads the manifest of an earlier backup.
async fn upload(reader: &mut Reader, writer: &mut Writer, manifest: &[u8]) -> Result<()> {
    frontend::query(writer.buffer(), "UPLOAD_MANIFEST")?;
    writer.flush().await?;
    loop {
        let (tag, body) = reader.next().await?;
        match tag {
            backend::COPY_IN_RESPONSE => {
                for piece in manifest.chunks(MANIFEST_PIECE) {
                    frontend::copy_data(writer.buffer(), piece)?;
                    writer.flush().await?;
                }
                frontend::copy_done(writer.buffer());
                writer.flush().await?;
            }
            backend::ERROR_RESPONSE => {
                let doing = "could not upload the manifest of the previous backup";
                return Err(Error::server(doing, ServerError::parse(&body)));
            }
            backend::READY_FOR_QUERY => return Ok(()),
            _ => {}
        }
    }
}

fn unknown() -> Error {
    Error::protocol("unexpected response to BASE_BACKUP")
}

/// Creates a physical slot that reserves WAL immediately, unless the slot exists.
///
/// Errors with 53400 when `max_replication_slots` is reached.
pub async fn keep_wal(config: &Config, slot: &str) -> Result<()> {
    let mut connection = Connection::open(config, true, None).await?;
    let sql = format!("CREATE_REPLICATION_SLOT {} PHYSICAL RESERVE_WAL", quote::ident(slot));
    let made = connection.query(&sql).await;
    connection.close().await;
    match made {
        Err(error) if error.sqlstate() != Some("42710") => {
            Err(error.while_doing("could not create the replication slot for WAL archiving"))
        }
        _ => Ok(()),
    }
}

/// A stream of a server's WAL.
pub struct Wal {
    reader: Reader,
    writer: Writer,
}

impl Wal {
    /// Starts at `from`, which the server must still have.
    ///
    /// Errors with 58P01 when the WAL was removed.
    pub async fn start(
        config: &Config,
        slot: Option<&str>,
        from: Lsn,
        timeline: u32,
    ) -> Result<Self> {
        let connection = Connection::open(config, true, None).await?;
        let (mut reader, mut writer) = connection.split();
        let slot = slot.map(|slot| format!("SLOT {} ", quote::ident(slot))).unwrap_or_default();
        let sql = format!("START_REPLICATION {slot}PHYSICAL {from} TIMELINE {timeline}");
        frontend::query(writer.buffer(), &sql)?;
        writer.flush().await?;
        loop {
            let (tag, body) = reader.next().await?;
            match tag {
                backend::COPY_BOTH_RESPONSE => return Ok(Self { reader, writer }),
                backend::ERROR_RESPONSE => {
                    let doing = format!("could not stream WAL from {from}");
                    return Err(Error::server(doing, ServerError::parse(&body)));
                }
                _ => {}
            }
        }
    }

    /// The next bytes of WAL, with their start position. Cancel safe.
    ///
    /// Errors when the server ends the stream or the connection breaks.
    pub async fn next(&mut self) -> Result<(Lsn, Bytes)> {
        loop {
            let (tag, mut body) = self.reader.next().await?;
            match tag {
                backend::COPY_DATA if body.first() == Some(&b'w') && body.len() >= 25 => {
                    body.advance(1);
                    let start = Lsn(body.get_u64());
                    body.advance(16);
                    return Ok((start, body));
                }
                backend::ERROR_RESPONSE => {
                    return Err(Error::server("could not stream WAL", ServerError::parse(&body)));
                }
                backend::COPY_DONE | backend::COMMAND_COMPLETE => {
                    let text = "the server ended the WAL stream because it is shutting down";
                    return Err(Error::new(ErrorKind::Closed, text));
                }
                _ => {}
            }
        }
    }

    /// Reports that the WAL before `kept` is stored, so that the server can remove it. Must be called every few
    /// seconds, or the server disconnects.
    pub async fn confirm(&mut self, kept: Lsn) -> Result<()> {
        crate::replication::put_status(self.writer.buffer(), [kept; 3]);
        self.writer.flush().await
    }
}
