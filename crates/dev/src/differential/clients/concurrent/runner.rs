//! Runs a schedule on the system under test, retries its aborted transactions, and records the history.
//!
//! A request is sent only when every earlier request has ended or waits. The steps of a waiting session are postponed.

use std::time::Duration;

use anyhow::{Context as _, Result};
use tokio::time::{sleep, timeout};

use super::finding::{Anomaly, Finding};
use super::history::{Attempt, Call, History, Outcome, SERIALIZATION_FAILURE, Span};
use super::schedule::{Bindings, SESSIONS, Schedule, Step, transaction_numbers};
use super::sessions::Sessions;
use crate::differential::clients::connection::Status;
use crate::differential::refusals::FEATURE_NOT_SUPPORTED;

const RETRIES_MAX: u32 = 10;
/// The number of retries that run concurrently with a conflicting write.
const CONTESTED_RETRIES: u32 = 6;
/// The growth of the pause before each retry.
const RETRY_BACKOFF: Duration = Duration::from_millis(20);
/// With sharded tables, a request can wait inside an agent, which no server reports. That is presumed after this time.
const PRESUMED_WAIT: Duration = Duration::from_secs(2);
const DEADLOCK_DETECTED: &str = "40P01";

struct Runner<'a, 'b> {
    sessions: &'a mut Sessions<'b>,
    bindings: Bindings,
    is_sharded: bool,
    history: History,
    findings: Vec<Finding>,
    clock: usize,
    /// The index of each session's latest attempt.
    current: [usize; SESSIONS],
    /// The number of pending requests that are presumed to wait.
    presumed: usize,
}

/// Returns the history, and the findings that need no oracle. After [`Anomaly::NoResponse`], the history is incomplete
/// and the sessions are unusable.
pub(super) async fn run(
    sessions: &mut Sessions<'_>,
    schedule: &Schedule,
    bindings: Bindings,
    is_sharded: bool,
) -> (History, Vec<Finding>) {
    let mut runner = Runner {
        sessions,
        bindings,
        is_sharded,
        history: History::default(),
        findings: Vec::new(),
        clock: 0,
        current: [0; SESSIONS],
        presumed: 0,
    };
    let rival = schedule.rival.as_deref();
    for (steps, rival) in
        [(&schedule.setup, None), (&schedule.steps, rival), (&schedule.check, None)]
    {
        if let Err(error) = runner.complete(steps, rival).await {
            runner.report(Anomaly::NoResponse, format!("{error:#}"));
            break;
        }
    }
    (runner.history, runner.findings)
}

impl Runner<'_, '_> {
    async fn complete(&mut self, steps: &[Step], rival: Option<&str>) -> Result<()> {
        let first = self.execute(steps).await?;
        for index in first..self.history.attempts.len() {
            if self.history.attempts[index].needs_retry() {
                self.retry(index, rival).await?;
            }
        }
        Ok(())
    }

    /// Retries an aborted transaction. The conflicting write `rival` runs just before the commit. On a plain server,
    /// the transaction has all its locks by then.
    async fn retry(&mut self, index: usize, rival: Option<&str>) -> Result<()> {
        let attempt = &self.history.attempts[index];
        let (session, rival) = (attempt.session, rival.filter(|_| attempt.is_block()));
        let alone: Vec<Step> = attempt
            .requests
            .iter()
            .map(|request| Step { session, request: request.clone() })
            .collect();
        let mut contested = alone.clone();
        if let Some(request) = rival {
            let step = Step { session: (session + 1) % SESSIONS, request: request.to_owned() };
            contested.insert(alone.len() - 1, step);
        }
        let mut detail = String::new();
        for retry in 0..RETRIES_MAX {
            sleep(RETRY_BACKOFF * retry).await;
            let is_contested = retry < CONTESTED_RETRIES;
            let index = self.execute(if is_contested { &contested } else { &alone }).await?;
            let attempt = &self.history.attempts[index];
            let Some(error) = attempt.abort.as_ref().filter(|_| attempt.needs_retry()) else {
                if rival.is_some() && !is_contested {
                    self.report(Anomaly::Starvation, detail);
                }
                return Ok(());
            };
            detail = format!("{} retries of session {} failed\n{error}", retry + 1, session + 1);
        }
        self.report(Anomaly::EndlessRetries, detail);
        Ok(())
    }

    /// Attempts each transaction once, and returns the index of the first attempt.
    async fn execute(&mut self, steps: &[Step]) -> Result<usize> {
        let first = self.history.attempts.len();
        let mut queue: Vec<(usize, &Step)> = Vec::new();
        for (number, step) in transaction_numbers(steps)?.into_iter().zip(steps) {
            if first + number == self.history.attempts.len() {
                self.history.attempts.push(Attempt { session: step.session, ..Attempt::default() });
            }
            self.history.attempts[first + number].requests.push(step.request.clone());
            queue.push((first + number, step));
        }
        loop {
            queue.retain(|(index, _)| self.history.attempts[*index].abort.is_none());
            let next = queue.iter().position(|(_, step)| !self.sessions.is_pending(step.session));
            if let Some(position) = next {
                let (index, step) = queue.remove(position);
                self.current[step.session] = index;
                self.send(step.session, &step.request)?;
                self.stabilize().await?;
                if step.request.contains("skip locked") {
                    self.require_no_wait(step).await?;
                }
            } else if self.sessions.pending_count() > 0 {
                let response = self.sessions.receive().await?;
                self.record(response)?;
                self.stabilize().await?;
            } else {
                return Ok(first);
            }
        }
    }

    /// Records responses until all pending requests wait.
    async fn stabilize(&mut self) -> Result<()> {
        while self.sessions.pending_count() > self.presumed {
            let waiters = self.sessions.pending_count() - self.presumed;
            let can_presume = self.is_sharded && self.sessions.can_block();
            let limit = if can_presume { PRESUMED_WAIT } else { Duration::MAX };
            let next = timeout(limit, self.sessions.receive_unless_blocked(waiters)).await;
            let Ok(next) = next else {
                self.presumed += 1;
                self.history.presumed_waits += 1;
                continue;
            };
            let Some(response) = next? else {
                self.history.has_lock_wait = true;
                break;
            };
            self.record(response)?;
        }
        Ok(())
    }

    /// Reports a step that waits for a lock, which the oracle would regard as merely slow. Only a persistent wait
    /// counts, because agents take brief locks too.
    async fn require_no_wait(&mut self, step: &Step) -> Result<()> {
        if !self.sessions.is_pending(step.session) {
            return Ok(());
        }
        let next = timeout(PRESUMED_WAIT, self.sessions.receive()).await;
        if let Ok(response) = next {
            self.record(response?)?;
        }
        self.stabilize().await?;
        if self.sessions.is_pending(step.session) && self.presumed == 0 {
            self.report(
                Anomaly::SkipLockedWaits,
                format!("{}: {}", step.session + 1, step.request),
            );
        }
        Ok(())
    }

    fn send(&mut self, session: usize, request: &str) -> Result<()> {
        self.clock += 1;
        let span = Span { sent: self.clock, received: usize::MAX };
        let call = Call { request: request.to_owned(), span, outcome: Outcome::default() };
        self.history.attempts[self.current[session]].calls.push(call);
        self.sessions.send(session, request, self.bindings)
    }

    fn record(&mut self, (session, outcome): (usize, Outcome)) -> Result<()> {
        self.clock += 1;
        let status = self.sessions.status(session);
        let attempt = &mut self.history.attempts[self.current[session]];
        let call = attempt.calls.last_mut().context("a response has no request")?;
        call.span.received = self.clock;
        call.outcome = outcome.clone();
        let keeps_locks =
            status == Some(Status::InTransaction) && !call.request.contains("rollback");
        if !keeps_locks || !call.span.is_uninterrupted() {
            self.presumed = 0;
        }
        let has_snapshot = ["repeatable read", "serializable"]
            .into_iter()
            .any(|level| attempt.requests[0].contains(level));
        // The oracle must reproduce every other error.
        let is_abort = match outcome.sqlstate.as_str() {
            DEADLOCK_DETECTED => true,
            SERIALIZATION_FAILURE => self.is_sharded || has_snapshot,
            FEATURE_NOT_SUPPORTED => self.is_sharded,
            _ => false,
        };
        if is_abort && attempt.abort.is_none() {
            attempt.abort = Some(outcome);
            if status != Some(Status::Idle) {
                self.send(session, "rollback")?;
            }
        }
        Ok(())
    }

    fn report(&mut self, anomaly: Anomaly, detail: String) {
        if self.findings.iter().all(|finding| finding.anomaly != anomaly) {
            self.findings.push(Finding { anomaly, detail });
        }
    }
}
