//! Decides how a router responds to a client's requests when it cannot obtain a server's response.
//!
//! An error invites a retry only if the request provably had no effect. A client may have sent further requests before
//! it receives the error, so a transaction block that a failed request would have left open counts as failed: none of
//! its later statements runs.

use std::collections::VecDeque;

use crate::outcome::CommitStatus;

/// The effect of the last transaction control statement of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Block {
    /// BEGIN, or COMMIT or ROLLBACK with AND CHAIN.
    Opens,
    /// COMMIT, ROLLBACK or PREPARE TRANSACTION.
    Closes,
    /// The router could not examine the request.
    Unknown,
}

/// Whether the client is in a transaction block after a failed request; `None` if that is unknown.
pub fn is_in_block_after(before: Option<bool>, block: Option<Block>) -> Option<bool> {
    match block {
        None => before,
        Some(Block::Opens) => Some(true),
        Some(Block::Closes) => Some(false),
        Some(Block::Unknown) => None,
    }
}

/// What one request does to its session's transactions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Request {
    block: Option<Block>,
    /// The number of points at which the request may commit changes.
    commits: u8,
    /// An outcome marker precedes one of these points.
    is_marked: bool,
}

impl Request {
    const UNKNOWN: Self = Self { block: Some(Block::Unknown), commits: u8::MAX, is_marked: false };

    /// Whether the marker's outcome is that of the whole request.
    fn is_resolvable(self) -> bool {
        self.is_marked && self.commits == 1
    }
}

/// The fate of the statements of a request that a server has not responded to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fate {
    /// The server was never asked to commit them.
    RolledBack,
    /// The server may have received their commit, which has this outcome.
    Interrupted(CommitStatus),
}

/// The response to such a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Response {
    /// The fate of the request's statements.
    pub fate: Fate,
    /// Whether the client is in a failed transaction block afterwards; `None` if the session must end.
    pub is_in_block: Option<bool>,
}

/// The requests that have been forwarded on one server connection, and have no response yet.
#[derive(Clone, Debug, Default)]
pub struct Requests {
    /// The requests for which the server sends ReadyForQuery, oldest first.
    complete: VecDeque<Request>,
    /// The messages after those requests.
    open: Request,
}

impl Requests {
    /// The current request has a transaction control statement.
    pub fn note_block(&mut self, block: Block) {
        self.open.block = Some(block);
    }

    /// The current request may commit changes at its current message.
    pub fn note_commit(&mut self) {
        self.open.commits = self.open.commits.saturating_add(1);
    }

    /// The current request has an outcome marker.
    pub fn note_marker(&mut self) {
        self.open.is_marked = true;
    }

    /// The client has ended the current request, and `outstanding` responses are now due.
    pub fn finish(&mut self, outstanding: usize) {
        self.complete.push_back(std::mem::take(&mut self.open));
        self.reopen(outstanding);
    }

    /// The server has ignored the ends of the latest requests, as it does during COPY.
    pub fn reopen(&mut self, outstanding: usize) {
        while self.complete.len() > outstanding
            && let Some(earlier) = self.complete.pop_back()
        {
            self.open = Request {
                block: self.open.block.or(earlier.block),
                commits: self.open.commits.saturating_add(earlier.commits),
                is_marked: self.open.is_marked || earlier.is_marked,
            };
        }
    }

    /// The server has responded to the oldest requests, and `outstanding` responses are still due.
    pub fn responded(&mut self, outstanding: usize) {
        self.complete.drain(..self.complete.len().saturating_sub(outstanding));
    }

    /// Whether the server may be committing one of the requests.
    pub fn may_commit(&self) -> bool {
        self.iter().any(|request| request.commits > 0)
    }

    /// Whether the outcome of the marker decides the oldest request.
    pub fn is_first_resolvable(&self) -> bool {
        self.iter().next().is_some_and(Request::is_resolvable)
    }

    /// Whether the outcome of the marker decides any request.
    pub fn is_resolvable(&self) -> bool {
        self.iter().any(Request::is_resolvable)
    }

    /// The responses after the loss of the connection: one for each outstanding request, and one for the messages after
    /// them. `is_in_block` is the status that the server reported last, and `marked` is the outcome of the marker.
    pub fn lose(
        &self,
        outstanding: usize,
        is_in_block: bool,
        marked: CommitStatus,
    ) -> Vec<Response> {
        let untracked =
            std::iter::repeat_n(Request::UNKNOWN, outstanding.saturating_sub(self.complete.len()));
        let requests: Vec<_> = untracked.chain(self.iter()).collect();
        let mut responses = Vec::with_capacity(requests.len());
        let mut is_in_block = Some(is_in_block);
        for request in &requests {
            is_in_block = is_in_block_after(is_in_block, request.block);
            responses.push(Response { fate: Fate::RolledBack, is_in_block });
        }
        // A request that does not commit shares the fate of the next one that does.
        let mut fate = Fate::RolledBack;
        for (request, response) in requests.iter().zip(&mut responses).rev() {
            if request.commits > 0 {
                let status = if request.is_resolvable() { marked } else { CommitStatus::Unknown };
                fate = Fate::Interrupted(status);
            }
            response.fate = fate;
        }
        responses
    }

    fn iter(&self) -> impl Iterator<Item = Request> {
        self.complete.iter().copied().chain([self.open])
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lsn::Lsn;

    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    enum Statement {
        Begin,
        Write,
        Commit,
        Chain,
        Rollback,
    }
    use Statement::{Begin, Chain, Commit, Rollback, Write};

    /// The requests whose writes a server commits if it runs these requests and is then lost.
    fn committed(pipeline: &[Statement], mut is_in_block: bool) -> Vec<usize> {
        let (mut open, mut committed) = (Vec::new(), Vec::new());
        for (at, statement) in pipeline.iter().enumerate() {
            match statement {
                Write if is_in_block => open.push(at),
                Write => committed.push(at),
                Commit | Chain => committed.extend(open.drain(..).chain([at])),
                Rollback => open.clear(),
                Begin => {}
            }
            is_in_block = matches!(statement, Begin | Chain) || is_in_block && *statement == Write;
        }
        committed
    }

    /// Forwards the requests with a marker on request `marked`. Returns the status that the client expects after each.
    fn forward(
        requests: &mut Requests,
        pipeline: &[Statement],
        mut is_in_block: bool,
        marked: usize,
    ) -> Vec<bool> {
        let mut expected = Vec::new();
        for (at, statement) in pipeline.iter().enumerate() {
            if matches!(statement, Commit | Chain) || *statement == Write && !is_in_block {
                requests.note_commit();
                if at == marked {
                    requests.note_marker();
                }
            }
            if *statement != Write {
                is_in_block = matches!(statement, Begin | Chain);
                requests.note_block(if is_in_block { Block::Opens } else { Block::Closes });
            }
            requests.finish(at + 1);
            expected.push(is_in_block);
        }
        expected
    }

    fn check(pipeline: &[Statement], marked: usize, executed: usize, answered: usize) {
        let mut requests = Requests::default();
        let expected = forward(&mut requests, pipeline, false, marked);
        let outstanding = pipeline.len() - answered;
        requests.responded(outstanding);
        let committed = committed(&pipeline[..executed], false);
        let status = match committed.contains(&marked) {
            true => CommitStatus::Committed(Lsn(1)),
            false => CommitStatus::Aborted,
        };
        let reported = answered.checked_sub(1).is_some_and(|last| expected[last]);
        let responses = requests.lose(outstanding, reported, status);
        for (at, response) in (answered..pipeline.len()).zip(responses) {
            let case = (pipeline, marked, executed, answered, at);
            assert_eq!(response.is_in_block, Some(expected[at]), "{case:?}");
            let invites_retry = matches!(
                response.fate,
                Fate::RolledBack | Fate::Interrupted(CommitStatus::Aborted)
            );
            assert!(!invites_retry || !committed.contains(&at), "{case:?}");
        }
    }

    #[test]
    fn no_loss_at_any_point_of_a_pipeline_invites_the_retry_of_a_committed_write() {
        const LENGTH: usize = 4;
        let all = [Begin, Write, Commit, Chain, Rollback];
        for number in 0..all.len().pow(LENGTH as u32) {
            let digit = |at: usize| all[number / all.len().pow(at as u32) % all.len()];
            let pipeline: [Statement; LENGTH] = std::array::from_fn(digit);
            for (marked, executed) in
                (0..LENGTH).flat_map(|at| (0..=LENGTH).map(move |it| (at, it)))
            {
                (0..=executed).for_each(|answered| check(&pipeline, marked, executed, answered));
            }
        }
    }

    #[test]
    fn a_marker_does_not_decide_a_request_that_can_commit_twice() {
        let mut requests = Requests::default();
        requests.note_commit();
        requests.finish(1);
        // The server has ignored the Sync.
        requests.reopen(0);
        requests.note_marker();
        requests.note_commit();
        requests.finish(1);
        let first = requests.lose(1, false, CommitStatus::Aborted)[0];
        assert_eq!(first.fate, Fate::Interrupted(CommitStatus::Unknown));
    }

    #[test]
    fn an_untracked_request_ends_the_session_with_an_unknown_outcome() {
        let unknown =
            Response { fate: Fate::Interrupted(CommitStatus::Unknown), is_in_block: None };
        assert_eq!(Requests::default().lose(1, false, CommitStatus::Aborted)[0], unknown);
    }
}
