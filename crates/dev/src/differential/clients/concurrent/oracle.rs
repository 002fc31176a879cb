//! Decides whether a plain server can produce a history, by specifying what a witness must reproduce.
//!
//! Every response counts, except those of aborted attempts. An aborted attempt may hold its locks for any part of its
//! duration, and must leave no other trace.
//!
//! Between nodes, the check of a constraint does not wait for uncommitted rows (docs/sharding.md). Such a history is
//! reported as [`Anomaly::EarlyCheck`] if its committed transactions still have a witness, and fails otherwise.

use anyhow::Result;

use super::finding::{Anomaly, Finding};
use super::fixture::Fixture;
use super::history::{Attempt, Call, History, Outcome, Span};
use super::schedule::Schedule;
use super::search::{Operation, Program, Role, observes_locks, search};
use super::sessions::Sessions;
use crate::differential::generator::Storage;
use crate::differential::sandbox::{SUCCESS, transaction_state_after};

const DUPLICATE: &str = "23505";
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
    let mut finding = search(fixture, sessions, &with_repeatable_read(program.clone())).await?;
    if let Some(finding) = &mut finding
        && matches!(fixture.storage, Storage::Sharded { .. })
        && is_early_check(finding, history)
        && search(fixture, sessions, &with_repeatable_read(by_commits(history))).await?.is_none()
    {
        finding.anomaly = Anomaly::EarlyCheck;
    }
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

/// Replaces `SERIALIZABLE` with `REPEATABLE READ`. `SERIALIZABLE` only adds failures, some of which depend on query
/// plans and page boundaries.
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

/// Whether the statement of a finding has violated a constraint, or has inserted into a table with a concurrent writer.
fn is_early_check(finding: &Finding, history: &History) -> bool {
    let is_late_duplicate = matches!(&finding.anomaly,
        Anomaly::WrongSqlstate { expected, actual } if expected == DUPLICATE && actual == SUCCESS);
    let is_cause = |(attempt, call): &(&Attempt, &Call)| {
        finding.detail.lines().next() == Some(&format!("{}: {}", attempt.session + 1, call.request))
    };
    let checks = |(attempt, call): (&Attempt, &Call)| {
        let table = call.request.split_once(" into ").and_then(|(_, rest)| rest.split(' ').next());
        let writes = |other: &Call| {
            let mut forms = ["into", "update", "delete from"].into_iter();
            table.is_some_and(|table| {
                forms.any(|form| other.request.contains(&format!("{form} {table} ")))
            })
        };
        let is_rival = |other: &&Attempt| {
            other.session != attempt.session && other.span().overlaps(attempt.span())
        };
        call.outcome.sqlstate.starts_with("23")
            || table.is_some() && fails_at_commit(attempt)
            || history.attempts.iter().filter(is_rival).flat_map(|it| &it.calls).any(writes)
    };
    (finding.anomaly == Anomaly::MissingWait || is_late_duplicate)
        && compared_calls(history).filter(is_cause).any(checks)
}

fn fails_at_commit(attempt: &Attempt) -> bool {
    attempt.is_block()
        && attempt
            .calls
            .last()
            .is_some_and(|call| call.request == "commit" && call.outcome.sqlstate == DUPLICATE)
}

/// Like [`interleaved`], but a statement can take place at any time until its transaction ends. A transaction that
/// inserts and rolls back counts as aborted, and a duplicate at a commit can come from any of its statements.
fn by_commits(history: &History) -> Program {
    let delay = |attempt: &Attempt| {
        let received = attempt.span().received;
        let delay = |call: &Call| Call { span: Span { received, ..call.span }, ..call.clone() };
        let mut delayed =
            Attempt { calls: attempt.calls.iter().map(delay).collect(), ..attempt.clone() };
        if attempt.requests.last().is_some_and(|last| last == "rollback")
            && attempt.requests.iter().any(|request| request.contains(" into "))
        {
            delayed.abort.get_or_insert_default();
        } else if let Some(commit) = attempt.calls.last().filter(|_| fails_at_commit(attempt)) {
            let (request, span) = (attempt.requests.join("\n"), attempt.span());
            delayed.calls = vec![Call { request, span, outcome: commit.outcome.clone() }];
        }
        delayed
    };
    interleaved(&History {
        attempts: history.attempts.iter().map(delay).collect(),
        ..History::default()
    })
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
