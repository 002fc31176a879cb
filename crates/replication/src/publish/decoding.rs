//! How the server is asked to send the WAL, and when that changes.

use std::time::{Duration, Instant};

use synapsedb_core::lsn::Lsn;
use synapsedb_pg::replication::Told;
use synapsedb_pg::texts;

use super::streamed::UnknownOrigin;
use crate::config::Config;

/// How long streaming stays off after a transaction that could not be streamed. Each change restarts the decoding.
const STREAMING_PAUSE: Duration = Duration::from_secs(300);

/// The form of the stream. It outlasts a connection, so that a failure does not bring back a form that cannot work.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) enum Decoding {
    /// Large transactions are streamed before they commit, if that is configured.
    #[default]
    Streaming,
    /// Transactions are sent at their commit, until both the position and the time have passed.
    AtCommit { through: Lsn, until: Instant },
    /// Values are sent in binary form, until a row has arrived that is too long for its text form.
    Binary,
}

impl Decoding {
    /// The options of the stream, and its `logical_decoding_work_mem` in bytes (0 for the server's setting).
    pub(super) fn options(self, config: &Config) -> (Told, u64) {
        let streaming = self.streams(config);
        let memory =
            if streaming { config.streaming_threshold_bytes } else { config.decode_memory_bytes };
        (Told { messages: true, binary: matches!(self, Self::Binary), streaming }, memory)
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
        if matches!(self, Self::Binary) || !error.downcast_ref().is_some_and(texts::is_too_long) {
            return None;
        }
        if self.streams(config) {
            // The transaction may still be rolled back, and the binary form would then never end.
            return Some(at_commit(Lsn::ZERO));
        }
        tracing::info!("a row is too long for its text form: it is read in binary form");
        Some(Self::Binary)
    }

    /// Whether the usual form can resume between two transactions.
    pub(super) fn is_over(self, read: Lsn, met_long_row: bool) -> bool {
        match self {
            Self::Streaming => false,
            Self::AtCommit { through, until } => read > through && Instant::now() >= until,
            Self::Binary => met_long_row,
        }
    }
}
