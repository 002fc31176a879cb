//! Decides whether a plain server can produce a history, by specifying what a witness must reproduce.
//!
//! Every response counts, except those of aborted attempts. An aborted attempt may hold its locks for any part of its
//! duration, and must leave no other trace.

use anyhow::Result;

use super::finding::{Anomaly, Finding};
use super::fixture::Fixture;
use super::history::{Attempt, Call, History, Outcome, Span};
use super::schedule::Schedule;
use super::search::{Operation, Program, Role, observes_locks, search};
use super::sessions::Sessions;
use crate::differential::sandbox::transaction_state_after;

/// Opens a block that reports errors like a request outside a block.
const BEGIN_IMPLICIT: &str = "begin; set constraints all immediate";

/// Returns a finding unless the history has a witness.
pub(super) async fn check(
    fixture: &Fixture,
    sessions: &mut Sessions<'_>,
    schedule: &Schedule,
    history: &History,
) -> Result<Option<Finding>> {
    let program = interleaved(history);
    let finding = search(fixture, sessions, &with_repeatable_read(program.clone())).await?;
    if finding.is_some() || !schedule.is_serializable() {
        return Ok(finding);
    }
    if search(fixture, sessions, &with_repeatable_read(serial(history))).await?.is_none() {
        return Ok(None);
    }
    // PostgreSQL itself permits some histories without a serial order, for example with SKIP LOCKED.
    let finding = search(fixture, sessions, &program).await?;
    Ok(finding.map(|finding| Finding { anomaly: Anomaly::NotSerializable, ..finding }))
}

/// `SERIALIZABLE` only adds failures, some of which depend on query plans and page boundaries.
fn with_repeatable_read(mut program: Program) -> Program {
    for operation in program.iter_mut().flatten() {
        operation.request = operation.request.replace("serializable", "repeatable read");
    }
    program
}

fn interleaved(history: &History) -> Program {
    let mut program = Program::default();
    for attempt in &history.attempts {
        let operations = &mut program[attempt.session];
        let mut add = |request: &str, span: Span, role: Role| {
            operations.push(Operation { request: request.to_owned(), span, role });
        };
        let span = attempt.span();
        if attempt.abort.is_none() {
            // A concurrent request can run between a statement and its implicit commit.
            let is_split = !attempt.is_block() && overlaps_other_session(history, attempt, span);
            if is_split {
                add(BEGIN_IMPLICIT, span, Role::Boundary);
            }
            for call in &attempt.calls {
                add(&call.request, call.span, Role::Compared(call.outcome.clone()));
            }
            if is_split {
                add("commit", span, Role::Boundary);
            }
        } else if has_observable_locks(history, attempt) {
            if !attempt.is_block() {
                add(BEGIN_IMPLICIT, span, Role::Aborted);
            }
            for call in &attempt.calls {
                if transaction_state_after(&call.request) != Some(false) {
                    add(&call.request, call.span, Role::Aborted);
                }
            }
            add("rollback", attempt.calls.last().map_or(span, |call| call.span), Role::Abort);
        }
    }
    program
}

/// Turns each committed transaction into one operation.
fn serial(history: &History) -> Program {
    let mut program = Program::default();
    for attempt in history.attempts.iter().filter(|attempt| attempt.has_committed()) {
        let results = attempt.calls.iter().flat_map(|call| call.outcome.results.clone());
        program[attempt.session].push(Operation {
            request: attempt.requests.join("\n"),
            span: attempt.span(),
            role: Role::Compared(Outcome::success(results.collect())),
        });
    }
    program
}

/// Whether a statement could have detected the attempt's locks, or waited for them while a third session continued.
fn has_observable_locks(history: &History, aborted: &Attempt) -> bool {
    compared_calls(history).any(|(attempt, call)| {
        call.span.overlaps(aborted.span())
            && (observes_locks(&call.request)
                || overlaps_other_session(history, attempt, call.span))
    })
}

fn overlaps_other_session(history: &History, attempt: &Attempt, span: Span) -> bool {
    compared_calls(history)
        .any(|(other, call)| other.session != attempt.session && call.span.overlaps(span))
}

fn compared_calls(history: &History) -> impl Iterator<Item = (&Attempt, &Call)> {
    let attempts = history.attempts.iter().filter(|attempt| attempt.abort.is_none());
    attempts.flat_map(|attempt| attempt.calls.iter().map(move |call| (attempt, call)))
}
