//! The ordered history of the requests and responses of a schedule's sessions.

use std::fmt;

use crate::differential::clients::connection::{Reply, Response};
use crate::differential::refusals::FEATURE_NOT_SUPPORTED;
use crate::differential::sandbox::SUCCESS;

pub(super) const SERIALIZATION_FAILURE: &str = "40001";

#[derive(Default)]
pub(super) struct History {
    /// The attempts of each session are in the order of their execution.
    pub(super) attempts: Vec<Attempt>,
    pub(super) has_lock_wait: bool,
    /// How often the runner continued without a response, although no server reported a lock wait.
    pub(super) presumed_waits: usize,
}

/// One execution of a transaction block, or of a request outside a block.
#[derive(Clone, Default)]
pub(super) struct Attempt {
    pub(super) session: usize,
    /// All requests of the transaction, including those that an abort has prevented.
    pub(super) requests: Vec<String>,
    pub(super) calls: Vec<Call>,
    /// The serialization failure, deadlock or refusal that ended the attempt.
    pub(super) abort: Option<Outcome>,
}

#[derive(Clone)]
pub(super) struct Call {
    pub(super) request: String,
    pub(super) span: Span,
    pub(super) outcome: Outcome,
}

/// The logical times of a request and its response.
#[derive(Clone, Copy)]
pub(super) struct Span {
    pub(super) sent: usize,
    pub(super) received: usize,
}

#[derive(Clone, Default)]
pub(super) struct Outcome {
    pub(super) sqlstate: String,
    /// The error message, which is not compared.
    pub(super) message: String,
    /// The command tag and the sorted rows of each statement, unless one failed.
    pub(super) results: Vec<String>,
}

impl Attempt {
    pub(super) fn span(&self) -> Span {
        Span {
            sent: self.calls.first().map_or(0, |call| call.span.sent),
            received: self.calls.last().map_or(0, |call| call.span.received),
        }
    }

    pub(super) fn is_block(&self) -> bool {
        self.requests.len() > 1
    }

    pub(super) fn has_committed(&self) -> bool {
        self.calls.last().is_some_and(|call| {
            call.outcome.sqlstate == SUCCESS && call.outcome.results != ["ROLLBACK"]
        })
    }

    pub(super) fn needs_retry(&self) -> bool {
        self.abort.as_ref().is_some_and(|error| error.sqlstate != FEATURE_NOT_SUPPORTED)
    }
}

impl Span {
    pub(super) fn overlaps(self, other: Self) -> bool {
        self.sent < other.received && other.sent < self.received
    }

    /// Whether no other request or response lies within the span.
    pub(super) fn is_uninterrupted(self) -> bool {
        self.received == self.sent + 1
    }
}

impl Outcome {
    pub(super) fn new(response: Response) -> Self {
        if let Some(error) = response.error {
            return Self { sqlstate: error.sqlstate, message: error.message, results: Vec::new() };
        }
        let (mut results, mut rows) = (Vec::new(), Vec::<String>::new());
        for reply in response.replies {
            if let Reply::Row(values) = &reply {
                let values: Vec<&str> =
                    values.iter().map(|value| value.as_deref().unwrap_or("null")).collect();
                rows.push(format!(" ({})", values.join(", ")));
            } else if let Reply::Tag(tag) = &reply {
                rows.sort();
                results.push(format!("{tag}{}", rows.concat()));
                rows.clear();
            }
        }
        Self::success(results)
    }

    pub(super) fn success(results: Vec<String>) -> Self {
        Self { sqlstate: SUCCESS.to_owned(), message: String::new(), results }
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, output: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.sqlstate.as_str() {
            "" => write!(output, "no response"),
            SUCCESS => write!(output, "{}", self.results.join("; ")),
            sqlstate => write!(output, "ERROR {sqlstate}: {}", self.message),
        }
    }
}

impl fmt::Display for History {
    fn fmt(&self, output: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut lines = Vec::new();
        for attempt in &self.attempts {
            let session = attempt.session + 1;
            for Call { request, span, outcome } in &attempt.calls {
                if span.is_uninterrupted() {
                    lines.push((span.sent, format!("{session}: {request} => {outcome}")));
                } else {
                    lines.push((span.sent, format!("{session}: {request} ...")));
                    lines.push((span.received, format!("{session}: ... => {outcome}")));
                }
            }
        }
        lines.sort();
        lines.iter().try_for_each(|(_, line)| writeln!(output, "{line}"))?;
        write!(output, "presumed waits: {}", self.presumed_waits)
    }
}
