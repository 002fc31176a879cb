//! The errors of an apply worker: which transaction could not be applied, and whether the error is transient.

use anyhow::anyhow;
use synapsedb_core::lsn::Lsn;
use synapsedb_pg::wire::backend::ServerError;
use synapsedb_replica::server_errors::{AWAITS_DDL, is_transient};

use super::worker::{ApplyWorker, UNMET};

/// Why an apply worker stopped: the transaction that could not be applied. Nothing of it, and nothing after it, was.
#[derive(Debug)]
pub(crate) struct Failure {
    pub(crate) commit_lsn: Lsn,
    /// What the server said.
    pub(crate) error: Option<ServerError>,
    /// What we said, if it was not the server.
    pub(crate) reason: String,
    /// Tag and place in its transaction, if a DDL statement failed.
    pub(crate) ddl: Option<(String, usize)>,
    /// It was one of a run: which one, the next apply worker finds out by applying them one by one.
    pub(crate) run: bool,
    /// What it holds is not understood, so that nothing may be done without it.
    pub(crate) unreadable: bool,
}

impl Failure {
    /// Whether it passes by itself: a serialization failure, a deadlock, a lock that was waited for too long, a server
    /// that stops, or one without space.
    pub(crate) fn is_transient(&self) -> bool {
        // A library that a statement names and that is not here does not come by itself.
        let is_missing = |code: &str| self.ddl.is_some() && code == "58P01";
        self.error
            .as_ref()
            .is_some_and(|error| is_transient(&error.sqlstate) && !is_missing(&error.sqlstate))
    }

    /// Whether a row was not as its writer had seen it, or a key was in use.
    pub(crate) fn is_conflict(&self) -> bool {
        self.error
            .as_ref()
            .is_some_and(|error| matches!(error.sqlstate.as_str(), UNMET | "23505" | "23P01"))
    }

    /// The background statement that must end before the transaction can be applied.
    pub(crate) fn awaited_ddl(&self) -> Option<&str> {
        let error = self.error.as_ref().filter(|error| error.sqlstate == AWAITS_DDL)?;
        Some(&error.message)
    }

    /// Whether the transactions of its group may have failed with it for the sake of one, or the group for what single
    /// transactions do not meet: a lock that it waited for while it held others.
    pub(crate) fn may_be_of_others(&self) -> bool {
        let code = self.error.as_ref().map(|error| error.sqlstate.as_str());
        let waited = matches!(code, Some("55P03" | "40P01"));
        !self.unreadable && (waited || !self.is_transient())
    }

    /// One line for the status and the log.
    pub(crate) fn text(&self) -> String {
        let statement = self.ddl.as_ref().map_or(String::new(), |(tag, _)| format!("{tag}: "));
        match &self.error {
            Some(error) => format!("{statement}{error}"),
            None => format!("{statement}{}", self.reason),
        }
    }
}

impl ApplyWorker<'_> {
    pub(super) fn failed(
        &self,
        commit_lsn: Lsn,
        error: ServerError,
        failed_ddl: Option<usize>,
        run: bool,
    ) -> ApplyError {
        // Only the open transaction's tags are known; an earlier one's DDL was waited for before it ended.
        let ddl = failed_ddl.and_then(|index| Some((self.ddl.tag(index)?, index)));
        ApplyError::Failed(Box::new(Failure {
            commit_lsn,
            error: Some(error),
            reason: String::new(),
            ddl,
            run,
            unreadable: false,
        }))
    }

    pub(super) fn refuse(&self, reason: String) -> ApplyError {
        ApplyError::Failed(Box::new(self.refused(reason)))
    }

    fn refused(&self, reason: String) -> Failure {
        let commit_lsn = self.cursor.current();
        Failure { commit_lsn, error: None, reason, ddl: None, run: false, unreadable: false }
    }

    /// A message that no version of the stream known here has. The worker stands still before its transaction: what
    /// it means is not known, so nothing can be done without it.
    pub(super) fn unreadable(&self, error: &anyhow::Error) -> ApplyError {
        let spool = self.recent.spools.path(self.source.origin, self.source.incarnation);
        let reason = format!(
            "the transaction contains a message that cannot be read here: {error:#}. Neither this transaction nor \
             later ones are applied. If this agent is older than the origin's, upgrade it. Otherwise, stop the \
             agent, move {} elsewhere and start the agent, which then fetches the spool again",
            spool.display()
        );
        ApplyError::Failed(Box::new(Failure { unreadable: true, ..self.refused(reason) }))
    }

    /// Which transaction failed: the first whose outcome says so, else the open one.
    pub(super) async fn failure(&mut self) -> ApplyError {
        while let Some(outcome) = self.session.known_outcome() {
            if let Err(stop) = self.handle_outcome(outcome) {
                return stop;
            }
        }
        match self.session.take_open_failure() {
            Some((error, failed_ddl)) => {
                self.failed(self.cursor.current(), error, failed_ddl, false)
            }
            None => ApplyError::Broken(anyhow!(
                "a transaction failed, but the server reported no error"
            )),
        }
    }
}

/// Why a step of an apply worker failed: either a transaction failed, or the connection or the spool did.
pub(super) enum ApplyError {
    Failed(Box<Failure>),
    Broken(anyhow::Error),
}

impl<E: Into<anyhow::Error>> From<E> for ApplyError {
    fn from(error: E) -> Self {
        Self::Broken(error.into())
    }
}

/// The result of a step of an apply worker.
pub(super) type ApplyResult<T> = Result<T, ApplyError>;
