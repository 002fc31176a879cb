//! The errors of an apply worker: which transaction could not be applied, and whether the error is transient.

use synapsedb_core::lsn::Lsn;
use synapsedb_pg::wire::backend::ServerError;
use synapsedb_replica::server_errors::{AWAITS_DDL, is_local_condition, is_transient};

/// The SQLSTATE with which a statement aborts its transaction if it does not find the expected row.
pub(crate) const UNMET: &str = "SY001";

/// The SQLSTATE of a statement that timed out or was canceled.
pub(crate) const CANCELED: &str = "57014";

/// A transaction that could not be applied. No part of it, and no later transaction, was committed.
#[derive(Debug)]
pub(crate) struct Failure {
    pub(crate) commit_lsn: Lsn,
    cause: Cause,
    /// The command tag, if a DDL statement failed.
    pub(crate) ddl: Option<String>,
    /// Whether the failure occurred in the run that ends at `commit_lsn`, so that the exact transaction is unknown.
    pub(crate) run: bool,
}

/// Why a transaction failed.
#[derive(Debug)]
pub(crate) enum Cause {
    Server(Box<ServerError>),
    /// The agent cannot apply the transaction in the way that it attempted.
    Refused(String),
    /// A message cannot be decoded, so it can be neither applied nor quarantined.
    Unreadable(String),
}

impl Failure {
    pub(crate) fn new(commit_lsn: Lsn, cause: Cause) -> Self {
        Self { commit_lsn, cause, ddl: None, run: false }
    }

    pub(crate) fn sqlstate(&self) -> Option<&str> {
        match &self.cause {
            Cause::Server(error) => Some(&error.sqlstate),
            Cause::Refused(_) | Cause::Unreadable(_) => None,
        }
    }

    /// Whether the transaction must be retried later, because applying it in another way would not help.
    pub(crate) fn must_wait(&self) -> bool {
        self.is_transient() || matches!(self.cause, Cause::Unreadable(_))
    }

    /// Whether a retry can succeed, as after a deadlock, a lock timeout, a server shutdown or a full disk.
    pub(crate) fn is_transient(&self) -> bool {
        // A missing library must be installed by the operator.
        let is_missing = |code: &str| self.ddl.is_some() && code == "58P01";
        self.sqlstate().is_some_and(|code| is_transient(code) && !is_missing(code))
    }

    pub(crate) fn server_error(&self) -> Option<&ServerError> {
        let Cause::Server(error) = &self.cause else { return None };
        Some(error.as_ref())
    }

    /// See [`is_local_condition`].
    pub(crate) fn is_local_condition(&self) -> bool {
        self.server_error().is_some_and(is_local_condition)
    }

    /// Whether a row differed from the version that its writer had seen, or a key was in use.
    pub(crate) fn is_conflict(&self) -> bool {
        matches!(self.sqlstate(), Some(UNMET | "23505" | "23P01"))
    }

    /// The background statement that must end before the transaction can be applied.
    pub(crate) fn awaited_ddl(&self) -> Option<&str> {
        let Cause::Server(error) = &self.cause else { return None };
        (error.sqlstate == AWAITS_DDL).then_some(&error.message)
    }

    /// Whether a lock wait has failed. Grouping can be the cause, because a group waits while it holds other locks.
    pub(crate) fn is_lock_wait(&self) -> bool {
        matches!(self.sqlstate(), Some("55P03" | "40P01"))
    }

    /// One line for the status and the log.
    pub(crate) fn text(&self) -> String {
        let statement = self.ddl.as_ref().map_or(String::new(), |tag| format!("{tag}: "));
        match &self.cause {
            Cause::Server(error) => format!("{statement}{error}"),
            Cause::Refused(reason) | Cause::Unreadable(reason) => format!("{statement}{reason}"),
        }
    }
}

/// Why a step of an apply worker failed: either a transaction failed, or the connection or the spool did.
pub(crate) enum ApplyError {
    Failed(Box<Failure>),
    Broken(anyhow::Error),
}

impl ApplyError {
    pub(crate) fn failed(commit_lsn: Lsn, cause: Cause) -> Self {
        Self::Failed(Box::new(Failure::new(commit_lsn, cause)))
    }
}

impl<E: Into<anyhow::Error>> From<E> for ApplyError {
    fn from(error: E) -> Self {
        Self::Broken(error.into())
    }
}

/// The result of a step of an apply worker.
pub(crate) type ApplyResult<T> = Result<T, ApplyError>;

/// Why a change could not be applied.
pub(crate) enum ChangeError {
    /// The server rejects the change, or it does not match the local table. The change is quarantined.
    Row { reason: String, sqlstate: Option<String> },
    /// The whole transaction cannot continue now.
    Transaction(ApplyError),
}

impl ChangeError {
    pub(crate) fn row(reason: impl Into<String>) -> Self {
        Self::Row { reason: reason.into(), sqlstate: None }
    }

    /// Attributes the failure of a transaction to its current change.
    pub(crate) fn rejected(failure: &Failure) -> Self {
        Self::Row { reason: failure.text(), sqlstate: failure.sqlstate().map(str::to_owned) }
    }

    /// The local row has changed since the conflict was resolved, so the transaction must restart.
    pub(crate) fn unmet(reason: impl Into<String>) -> Self {
        Self::Row { reason: reason.into(), sqlstate: Some(UNMET.to_owned()) }
    }
}

impl From<ApplyError> for ChangeError {
    fn from(error: ApplyError) -> Self {
        match error {
            ApplyError::Failed(failure) if !failure.must_wait() => Self::rejected(&failure),
            ApplyError::Failed(_) | ApplyError::Broken(_) => Self::Transaction(error),
        }
    }
}

impl From<anyhow::Error> for ChangeError {
    fn from(error: anyhow::Error) -> Self {
        Self::Transaction(ApplyError::Broken(error))
    }
}

/// The result of applying one change on the slow path.
pub(crate) type ChangeResult<T> = Result<T, ChangeError>;
