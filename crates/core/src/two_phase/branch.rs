//! The state of one global transaction on one node, which serializes voting, applying, publishing and rolling back.
//!
//! The voter, the apply workers and the publisher share one [`Branch`] per GID. At most one statement is in progress
//! for a branch. The caller retries a statement until it succeeds, except for a vote, which can fail.

use super::decision_log::{Command, Status};
use super::gid::Gid;
use super::participant::Vote;
use crate::ids::NodeId;
use crate::time::Timestamp;

/// The state of one transaction on one node. The default is the state of an unknown transaction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Branch(Phase);

/// The facts on which a step depends.
#[derive(Clone, Copy, Debug)]
pub struct Context<'a> {
    /// This node.
    pub here: NodeId,
    /// The transaction.
    pub gid: &'a Gid,
    /// The transaction's status in this node's decision log, which may lag but must never move backward.
    pub status: Status<'a>,
}

/// An input of a branch.
#[derive(Clone, Copy, Debug)]
pub enum Event<'a> {
    /// The coordinator requests a vote.
    VoteRequested,
    /// The vote has prepared the transaction, even if it was cancelled. On the origin, the publisher has decoded the
    /// PREPARE.
    Prepared,
    /// The vote has ended, and the transaction is certainly not prepared. If the connection was lost, the caller must
    /// wait for the backend to exit and check `pg_prepared_xacts`.
    VoteFailed,
    /// The vote or the apply worker is waiting for a lock that this other global transaction holds. The caller
    /// repeats the event while the wait lasts.
    BlockedBy(&'a Gid),
    /// [`Effect::Publish`], [`CopyAction::Apply`] or [`CopyAction::CommitPrepared`] has completed.
    Committed,
    /// [`Effect::RollbackPrepared`] has completed.
    RolledBack,
    /// [`Context::status`] may have changed.
    LogChanged,
    /// Another timeout period has passed in the same state.
    Timeout,
}

/// An action for the caller to perform.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Wait until this node has applied everything that the writer had seen. Then lock the rows, check that the writer
    /// had seen their versions, through any copy, and that the constraints hold, apply the changes and prepare.
    StartVote,
    /// Cancel the running vote, which still ends with [`Event::Prepared`] or [`Event::VoteFailed`].
    CancelVote,
    /// Send a vote to the coordinator.
    SendVote(Vote),
    /// Wait until the local clock has passed this commit timestamp, run `COMMIT PREPARED` with the timestamp, and
    /// publish the transaction in this node's stream.
    Publish(Timestamp),
    /// Run `ROLLBACK PREPARED`. A transaction that does not exist counts as rolled back.
    RollbackPrepared,
    /// Propose a command to Raft. A later event repeats the proposal if it is lost.
    Propose(Command),
}

/// The action that an apply worker takes for a copy of the transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CopyAction {
    /// Apply the changes, and commit with the copy's timestamp and position.
    Apply,
    /// Adopt the prepared transaction: run `COMMIT PREPARED` with the copy's timestamp and position.
    CommitPrepared,
    /// Advance the position, because the transaction has been applied.
    Skip,
    /// Perform [`Effect::CancelVote`], and then wait as for [`Wait`](Self::Wait).
    CancelVote,
    /// Offer the copy again when the branch has changed.
    Wait,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Phase {
    #[default]
    Idle,
    Voting,
    Cancelling,
    /// The vote has failed. A repeated request receives the same response.
    Refused,
    Prepared,
    RollingBack,
    Committing,
    Committed,
}

impl Branch {
    /// Reconstructs a branch after a restart of the agent or the server, from `pg_prepared_xacts` and the node's record
    /// of the global transactions that it has committed. The caller then sends [`Event::LogChanged`].
    ///
    /// These facts are complete only after the caller has
    /// 1. terminated its previous sessions on the server, which could still prepare or commit;
    /// 2. caught up with Raft, because the record of an expired transaction is deleted.
    pub fn recover(is_prepared: bool, is_committed: bool) -> Self {
        match (is_prepared, is_committed) {
            (true, _) => Self(Phase::Prepared),
            (false, true) => Self(Phase::Committed),
            (false, false) => Self(Phase::Idle),
        }
    }

    /// Handles an event, and then acts on the transaction's status.
    pub fn step(&mut self, context: &Context<'_>, event: Event<'_>) -> Vec<Effect> {
        let response = self.handle(context, event);
        response.into_iter().chain(self.follow_log(context)).collect()
    }

    /// Decides what an apply worker does with a copy that [`crate::delivery`] allows it to apply. A copy proves that
    /// the transaction has committed, so the worker does not wait for the local decision log. The copy of an expired
    /// transaction is treated like any other: it is the only copy, and this node has not committed the transaction.
    pub fn offer_copy(&mut self) -> CopyAction {
        let (phase, action) = match self.0 {
            Phase::Idle | Phase::Refused => (Phase::Committing, CopyAction::Apply),
            Phase::Prepared => (Phase::Committing, CopyAction::CommitPrepared),
            Phase::Voting => (Phase::Cancelling, CopyAction::CancelVote),
            Phase::Cancelling | Phase::RollingBack | Phase::Committing => {
                (self.0, CopyAction::Wait)
            }
            Phase::Committed => (self.0, CopyAction::Skip),
        };
        self.0 = phase;
        action
    }

    /// Whether the branch is in the default state, so that the caller can drop it.
    pub fn is_idle(self) -> bool {
        self.0 == Phase::Idle
    }

    fn handle(&mut self, context: &Context<'_>, event: Event<'_>) -> Option<Effect> {
        let is_undecided = context.status == Status::Undecided;
        let (phase, effect) = match (event, self.0) {
            (Event::VoteRequested, Phase::Idle) if is_undecided => {
                (Phase::Voting, Some(Effect::StartVote))
            }
            (Event::VoteRequested, Phase::Prepared)
            | (Event::Prepared, Phase::Voting | Phase::Cancelling) => {
                (Phase::Prepared, Some(Effect::SendVote(Vote::Yes)))
            }
            (Event::VoteRequested, Phase::Refused)
            | (Event::VoteFailed, Phase::Voting | Phase::Cancelling) => {
                (Phase::Refused, Some(Effect::SendVote(Vote::No)))
            }
            (Event::Prepared, Phase::Idle) => (Phase::Prepared, None),
            // A vote waits only for older conflicting transactions, so votes cannot deadlock. A committed transaction
            // waits for no conflicting transaction.
            (Event::BlockedBy(rival), Phase::Voting) if context.gid.is_older_than(rival) => {
                (self.0, Some(Effect::Propose(Command::Abort { gid: rival.clone() })))
            }
            (Event::BlockedBy(rival), Phase::Committing) => {
                (self.0, Some(Effect::Propose(Command::Abort { gid: rival.clone() })))
            }
            (Event::Committed, Phase::Committing) => (Phase::Committed, None),
            (Event::RolledBack, Phase::RollingBack) => (Phase::Idle, None),
            (Event::Timeout, Phase::Voting) => (Phase::Cancelling, Some(Effect::CancelVote)),
            (Event::Timeout, Phase::Prepared) => (self.0, resolution(context).map(Effect::Propose)),
            (_, phase) => (phase, None),
        };
        self.0 = phase;
        effect
    }

    fn follow_log(&mut self, context: &Context<'_>) -> Option<Effect> {
        let (phase, effect) = match (self.0, context.status) {
            (Phase::Voting, Status::Aborted | Status::Expired) => {
                (Phase::Cancelling, Some(Effect::CancelVote))
            }
            (Phase::Prepared, Status::Aborted | Status::Expired) => {
                (Phase::RollingBack, Some(Effect::RollbackPrepared))
            }
            (Phase::Prepared, Status::Committed(commit))
                if commit.is_publisher(context.gid, context.here) =>
            {
                (Phase::Committing, Some(Effect::Publish(commit.time)))
            }
            // From here on the log prevents another vote, and a node that has committed an expired transaction
            // has passed all its copies.
            (Phase::Refused, Status::Committed(_) | Status::Aborted | Status::Expired)
            | (Phase::Committed, Status::Expired) => (Phase::Idle, None),
            (phase, _) => (phase, None),
        };
        self.0 = phase;
        effect
    }
}

/// The proposal that resolves a transaction which has been prepared for too long.
fn resolution(context: &Context<'_>) -> Option<Command> {
    let Context { here, gid, status } = *context;
    match status {
        Status::Undecided => Some(Command::Abort { gid: gid.clone() }),
        Status::Committed(commit) if !commit.is_publisher(gid, here) => {
            let known = commit.substitutes.len();
            Some(Command::Substitute { gid: gid.clone(), node: here, known })
        }
        Status::Committed(_) | Status::Aborted | Status::Expired => None,
    }
}
