//! Collects the votes on one transaction, proposes the decision, and determines the response to the client.
//!
//! The coordinator runs on the origin's agent and has no durable state. It must not be restarted after a crash, because
//! it reports an abort without waiting for Raft if it has not proposed a commit. A PREPARE that is decoded during
//! recovery therefore starts no coordinator. The branches abort a transaction that has lost its coordinator.

use std::collections::{BTreeMap, BTreeSet};

use super::decision_log::{Command, Status};
use super::gid::Gid;
use super::participant::{Participant, Vote};
use crate::ids::NodeId;
use crate::time::Timestamp;

/// The coordinator of one transaction.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Coordinator {
    gid: Gid,
    phase: Phase,
}

/// An input of the coordinator.
#[derive(Clone, Copy, Debug)]
pub enum Event<'a> {
    /// A vote has arrived from a node.
    Voted(NodeId, Vote),
    /// The transaction's status in the local decision log has changed.
    LogChanged(Status<'a>),
    /// The origin has committed the transaction, so the client's next transaction will see it.
    Committed,
    /// Another timeout period has passed.
    Timeout,
}

/// An action for the caller to perform.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Send the changes and the writer's version vector to a voter. The request may be repeated.
    RequestVote(NodeId),
    /// Propose a command to Raft. The proposal may be repeated.
    Propose(Command),
    /// Respond to the client. This is the coordinator's last effect.
    Respond(Response),
}

/// The result of the client's COMMIT.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Response {
    /// The transaction has committed.
    Committed,
    /// The transaction will never commit: SQLSTATE 40001.
    Aborted,
    /// The transaction may or may not commit: SQLSTATE 08007.
    Unknown,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Phase {
    Voting {
        participants: Vec<Participant>,
        votes: BTreeMap<NodeId, Vote>,
    },
    /// The commit has been proposed.
    Committing,
    /// The commit proposal has timed out, and competes with an abort proposal.
    InDoubt,
    Finished,
}

impl Coordinator {
    /// Starts to coordinate a transaction that is prepared on its origin, which counts as the origin's vote.
    pub fn start(now: Timestamp, gid: Gid, participants: Vec<Participant>) -> (Self, Vec<Effect>) {
        let origin = gid.origin();
        let voters: BTreeSet<NodeId> =
            participants.iter().flat_map(|participant| &participant.voters).copied().collect();
        let peers = voters.into_iter().filter(|voter| *voter != origin);
        let mut effects: Vec<Effect> = peers.map(Effect::RequestVote).collect();
        let phase = Phase::Voting { participants, votes: BTreeMap::new() };
        let mut coordinator = Self { gid, phase };
        effects.extend(coordinator.count(now, origin, Vote::Yes));
        (coordinator, effects)
    }

    /// Handles an event. `now` is the origin's clock, which determines the commit timestamp.
    pub fn step(&mut self, now: Timestamp, event: Event<'_>) -> Vec<Effect> {
        match event {
            Event::Voted(voter, vote) => self.count(now, voter, vote),
            Event::LogChanged(Status::Undecided | Status::Committed(_)) => vec![],
            Event::LogChanged(Status::Aborted) => self.respond(Response::Aborted),
            // A proposed commit may have been recorded and pruned since.
            Event::LogChanged(Status::Expired) if !self.is_voting() => {
                self.respond(Response::Unknown)
            }
            Event::LogChanged(Status::Expired) => self.respond(Response::Aborted),
            Event::Committed => self.respond(Response::Committed),
            Event::Timeout => self.time_out(),
        }
    }

    /// Whether votes can still affect the decision.
    pub fn is_voting(&self) -> bool {
        matches!(self.phase, Phase::Voting { .. })
    }

    /// Whether the client has its response, so that the coordinator can be dropped.
    pub fn is_finished(&self) -> bool {
        self.phase == Phase::Finished
    }

    fn count(&mut self, now: Timestamp, voter: NodeId, vote: Vote) -> Vec<Effect> {
        let Phase::Voting { participants, votes } = &mut self.phase else { return vec![] };
        votes.entry(voter).or_insert(vote);
        let has_accepted = |node| votes.get(&node) == Some(&Vote::Yes);
        let may_accept = |node| votes.get(&node) != Some(&Vote::No);
        if participants.iter().all(|participant| participant.has_quorum(has_accepted)) {
            self.phase = Phase::Committing;
            vec![Effect::Propose(Command::Commit { gid: self.gid.clone(), time: now })]
        } else if participants.iter().all(|participant| participant.has_quorum(may_accept)) {
            vec![]
        } else {
            self.abort()
        }
    }

    fn time_out(&mut self) -> Vec<Effect> {
        match self.phase {
            Phase::Voting { .. } => self.abort(),
            Phase::Committing => {
                self.phase = Phase::InDoubt;
                vec![Effect::Propose(Command::Abort { gid: self.gid.clone() })]
            }
            Phase::InDoubt | Phase::Finished => self.respond(Response::Unknown),
        }
    }

    fn abort(&mut self) -> Vec<Effect> {
        let mut effects = vec![Effect::Propose(Command::Abort { gid: self.gid.clone() })];
        effects.extend(self.respond(Response::Aborted));
        effects
    }

    fn respond(&mut self, response: Response) -> Vec<Effect> {
        let previous = std::mem::replace(&mut self.phase, Phase::Finished);
        if previous == Phase::Finished { vec![] } else { vec![Effect::Respond(response)] }
    }
}
