//! The logical decoding modes of the replication stream, and the transitions between them.

use std::time::{Duration, Instant};

use anyhow::Result;
use bytes::Bytes;
use synapsedb_core::change::Relation;
use synapsedb_core::lsn::Lsn;
use synapsedb_pg::pgoutput::{self, Message};
use synapsedb_pg::replication::StreamOptions;
use synapsedb_pg::text_conversion::{self, TextConverter};
use synapsedb_pg::{Error, ErrorKind};
use synapsedb_replica::config::Config;

use super::fallback::FallbackFailed;
use super::streamed::UnknownOrigin;

/// How long streaming stays off after a transaction that could not be streamed. Each change restarts the decoding.
const STREAMING_PAUSE: Duration = Duration::from_secs(300);

/// How the server sends the stream. The mode outlasts a connection, so that a reconnect does not return to a mode that
/// cannot work.
#[derive(Clone, Copy, Debug, Default)]
pub enum DecodingMode {
    /// Large transactions are streamed before they commit, if that is configured.
    #[default]
    Streaming,
    /// Transactions are sent at their commit, until both the position and the time have passed.
    AtCommit {
        /// The position that the stream must pass.
        through: Lsn,
        /// The earliest time at which streaming resumes.
        until: Instant,
    },
    /// Values are sent in binary form, until a row has arrived that is too long for its text form.
    Binary,
}

/// The decoding mode of one replication connection, with the state of the binary mode.
pub(super) struct Decoder {
    mode: DecodingMode,
    /// Converts binary values to text. Present only in binary mode.
    texts: Option<TextConverter>,
    /// Whether a row has arrived that required binary mode.
    has_long_row: bool,
}

impl Decoder {
    pub(super) fn new(mode: DecodingMode, texts: Option<TextConverter>) -> Self {
        Self { mode, texts, has_long_row: false }
    }

    /// Whether the default mode can resume after the stream has been read up to `read`.
    pub(super) fn is_over(&self, read: Lsn) -> bool {
        self.mode.is_over(read, self.has_long_row)
    }

    /// Whether rows must be passed through [`Self::row_as_text`].
    pub(super) fn is_binary(&self) -> bool {
        self.texts.is_some()
    }

    /// Records the column types of a relation for later conversions.
    pub(super) fn relation(&mut self, relation: &Relation) {
        self.texts.iter_mut().for_each(|texts| texts.relation(relation));
    }

    /// Converts the binary values of a row message to text.
    pub(super) async fn row_as_text(&mut self, body: &Bytes) -> Result<Bytes> {
        let Some(texts) = &mut self.texts else { return Ok(body.clone()) };
        let (row, is_long) = texts.row(body).await?;
        self.has_long_row |= is_long;
        Ok(row)
    }
}

/// The context of an error that the contents of the WAL have caused in a running stream.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("logical decoding failed after {position}")]
pub(super) struct StreamFailure {
    /// Every earlier commit has been handled.
    pub(super) position: Lsn,
    /// Whether the stream had already found the spool's last transaction in the WAL.
    pub(super) is_spool_verified: bool,
}

/// A row that every peer would reject, and that the fallback therefore keeps on this node.
#[derive(Debug, thiserror::Error)]
#[error("a row contains text that is invalid in the database encoding")]
pub(super) struct InvalidText;

/// Checks the text of a row, which the server has sent without validating it. `relation` describes the row's table.
pub(super) fn check_text(relation: &[u8], row: &[u8]) -> Result<(), InvalidText> {
    // name, text, bpchar and varchar
    const STRING_TYPES: [u32; 4] = [19, 25, 1042, 1043];
    // PostgreSQL 15 prints a `"char"`, or a domain over it, as a single byte of any value.
    let may_be_char = |column: usize, value: &[u8]| match pgoutput::decode(relation) {
        Ok(Message::Relation(relation)) if value.len() == 1 => {
            relation.columns.get(column).is_some_and(|it| !STRING_TYPES.contains(&it.type_oid))
        }
        _ => false,
    };
    if pgoutput::has_invalid_text(row, may_be_char) { Err(InvalidText) } else { Ok(()) }
}

/// Whether an error can recur whenever the same WAL is decoded, unlike a shutdown, a cancellation, a lock or a lack of
/// resources.
pub fn is_decoding_error(error: &anyhow::Error) -> bool {
    error.is::<FallbackFailed>() || sqlstate(error).is_some_and(|code| !is_transient(code))
}

/// The code of an error that the server has reported.
pub(super) fn sqlstate(error: &anyhow::Error) -> Option<&str> {
    let error = error.downcast_ref::<Error>().filter(|error| error.kind() == ErrorKind::Server);
    error.and_then(Error::sqlstate)
}

/// Whether an error is due to the data, and not to the state of the server, its files or its configuration.
pub(super) fn is_data_error(sqlstate: &str) -> bool {
    !is_transient(sqlstate) && !matches!(sqlstate.get(..2), Some("25" | "28" | "58" | "F0"))
}

fn is_transient(sqlstate: &str) -> bool {
    matches!(sqlstate.get(..2), Some("08" | "40" | "53" | "55" | "57"))
}

impl DecodingMode {
    /// The options of the stream, and its `logical_decoding_work_mem` in bytes (0 for the server's setting).
    pub(super) fn options(self, config: &Config) -> (StreamOptions, u64) {
        let streaming = self.streams(config);
        let memory =
            if streaming { config.streaming_threshold_bytes } else { config.decode_memory_bytes };
        (StreamOptions { messages: true, binary: matches!(self, Self::Binary), streaming }, memory)
    }

    fn streams(self, config: &Config) -> bool {
        matches!(self, Self::Streaming) && config.streaming_threshold_bytes > 0
    }

    /// Suspends streaming at least until the stream has passed a position.
    pub(super) fn at_commit(through: Lsn) -> Self {
        Self::AtCommit { through, until: Instant::now() + STREAMING_PAUSE }
    }

    /// The decoding mode in which the server may get past this error, if there is one.
    pub(super) fn after(self, error: &anyhow::Error, config: &Config) -> Option<Self> {
        if let Some(UnknownOrigin { commit_lsn }) = error.downcast_ref() {
            tracing::info!("{error}; decoding it again without streaming");
            return Some(Self::at_commit(*commit_lsn));
        }
        if matches!(self, Self::Binary) || !error.is::<StreamFailure>() {
            return None;
        }
        if self.streams(config) {
            // The transaction may still be running, and may be rolled back.
            return Some(Self::at_commit(Lsn::ZERO));
        }
        if !error.downcast_ref().is_some_and(text_conversion::is_too_long) {
            return None;
        }
        tracing::info!("a row is too large for text format; decoding it in binary format");
        Some(Self::Binary)
    }

    /// Whether the default decoding mode can resume between two transactions.
    fn is_over(self, read: Lsn, met_long_row: bool) -> bool {
        match self {
            Self::Streaming => false,
            Self::AtCommit { through, until } => read > through && Instant::now() >= until,
            Self::Binary => met_long_row,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_of_the_server_are_not_attributed_to_the_data() {
        for code in
            ["08006", "40P01", "53100", "53200", "55P03", "57014", "57P01", "58030", "58P01"]
        {
            assert!(!is_data_error(code), "{code}");
        }
        for code in ["0A000", "22P07", "54000", "XX000"] {
            assert!(is_data_error(code), "{code}");
        }
    }
}
