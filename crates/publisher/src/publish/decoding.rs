//! The logical decoding modes of the replication stream, and the transitions between them.

use std::time::{Duration, Instant};

use anyhow::Result;
use bytes::Bytes;
use synapsedb_core::change::Relation;
use synapsedb_core::lsn::Lsn;
use synapsedb_pg::replication::StreamOptions;
use synapsedb_pg::text_conversion::{self, TextConverter};
use synapsedb_pg::{Error, ErrorKind};
use synapsedb_replica::config::Config;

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

/// Whether the server rejected a request for a reason other than a shutdown, a cancellation, a lock or a lack of
/// resources. Such an error recurs whenever the same WAL is decoded.
pub fn is_decoding_error(error: &anyhow::Error) -> bool {
    const TRANSIENT_CLASSES: [&str; 5] = ["08", "40", "53", "55", "57"];
    let error = error.downcast_ref::<Error>().filter(|error| error.kind() == ErrorKind::Server);
    error.and_then(Error::server_error).is_some_and(|error| {
        !TRANSIENT_CLASSES.iter().any(|class| error.sqlstate.as_str().starts_with(class))
    })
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

    /// The form in which the stream can get past this error, if there is one.
    pub(super) fn after(self, error: &anyhow::Error, config: &Config) -> Option<Self> {
        let at_commit =
            |through| Self::AtCommit { through, until: Instant::now() + STREAMING_PAUSE };
        if let Some(UnknownOrigin { commit_lsn }) = error.downcast_ref() {
            tracing::info!("{error}; decoding it again without streaming");
            return Some(at_commit(*commit_lsn));
        }
        if matches!(self, Self::Binary)
            || !error.downcast_ref().is_some_and(text_conversion::is_too_long)
        {
            return None;
        }
        if self.streams(config) {
            // The transaction may still be rolled back, and the binary form would then never end.
            return Some(at_commit(Lsn::ZERO));
        }
        tracing::info!("a row is too large for text format; decoding it in binary format");
        Some(Self::Binary)
    }

    /// Whether the usual form can resume between two transactions.
    fn is_over(self, read: Lsn, met_long_row: bool) -> bool {
        match self {
            Self::Streaming => false,
            Self::AtCommit { through, until } => read > through && Instant::now() >= until,
            Self::Binary => met_long_row,
        }
    }
}
