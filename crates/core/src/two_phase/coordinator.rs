//! Collects the votes on one transaction, proposes the decision, and determines the response to the client.
//!
//! The coordinator runs on the origin's agent and has no durable state. It must not be restarted after a crash, because
//! it reports an abort without waiting for Raft if it has not proposed a commit. A PREPARE that is decoded during
//! recovery therefore starts no coordinator. The branches abort a transaction that has lost its coordinator.

use std::collections::{BTreeMap, BTreeSet};

use super::decision_log::{Command, Status};
use super::gid::Gid;
use super::participant::{Participant, Scope, Vote};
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
    /// The requested votes take longer than usual.
    Delayed,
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
        /// The voters that have not been sent a vote request.
        reserve: BTreeSet<NodeId>,
    },
    /// The commit has been proposed.
    Committing,
    /// The commit proposal has timed out, and competes with an abort proposal.
    InDoubt,
    Finished,
}

impl Coordinator {
    /// Starts to coordinate a transaction that is prepared on its origin, which counts as the origin's vote.
    ///
    /// Only the indispensable voters are polled, and as many of the `preferred` voters as complete every quorum. The
    /// others are polled after a refusal or a delay, or immediately if the preferred voters do not suffice.
    pub fn start(
        now: Timestamp,
        gid: Gid,
        participants: Vec<Participant>,
        preferred: &[NodeId],
    ) -> (Self, Vec<Effect>) {
        let origin = gid.origin();
        let voters: BTreeSet<NodeId> =
            participants.iter().flat_map(|participant| &participant.voters).copied().collect();
        let quorum = preferred_quorum(origin, &participants, preferred);
        let peers = voters.into_iter().filter(|voter| *voter != origin);
        let (asked, reserve): (BTreeSet<_>, _) =
            peers.partition(|voter| quorum.as_ref().is_none_or(|quorum| quorum.contains(voter)));
        let mut effects: Vec<Effect> = asked.into_iter().map(Effect::RequestVote).collect();
        let phase = Phase::Voting { participants, votes: BTreeMap::new(), reserve };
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
            Event::Delayed => self.ask_reserve(),
            Event::Timeout => self.time_out(),
        }
    }

    /// Whether votes can still affect the decision.
    pub fn is_voting(&self) -> bool {
        matches!(self.phase, Phase::Voting { .. })
    }

    /// Whether [`Event::Delayed`] would request further votes.
    pub fn has_reserve(&self) -> bool {
        matches!(&self.phase, Phase::Voting { reserve, .. } if !reserve.is_empty())
    }

    /// Whether the client has its response, so that the coordinator can be dropped.
    pub fn is_finished(&self) -> bool {
        self.phase == Phase::Finished
    }

    fn count(&mut self, now: Timestamp, voter: NodeId, vote: Vote) -> Vec<Effect> {
        let Phase::Voting { participants, votes, .. } = &mut self.phase else { return vec![] };
        votes.entry(voter).or_insert(vote);
        let has_accepted = |node| votes.get(&node) == Some(&Vote::Yes);
        let may_accept = |node| votes.get(&node) != Some(&Vote::No);
        if participants.iter().all(|participant| participant.has_quorum(has_accepted)) {
            self.phase = Phase::Committing;
            vec![Effect::Propose(Command::Commit { gid: self.gid.clone(), time: now })]
        } else if participants.iter().all(|participant| participant.has_quorum(may_accept)) {
            if vote == Vote::No { self.ask_reserve() } else { vec![] }
        } else {
            self.abort()
        }
    }

    fn ask_reserve(&mut self) -> Vec<Effect> {
        let Phase::Voting { reserve, .. } = &mut self.phase else { return vec![] };
        std::mem::take(reserve).into_iter().map(Effect::RequestVote).collect()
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

/// The origin, the indispensable voters and the shortest prefix of `preferred` that satisfy all participants.
fn preferred_quorum(
    origin: NodeId,
    participants: &[Participant],
    preferred: &[NodeId],
) -> Option<BTreeSet<NodeId>> {
    let unanimous = participants.iter().filter(|participant| participant.scope == Scope::All);
    let mut quorum: BTreeSet<_> =
        unanimous.flat_map(|it| &it.voters).copied().chain([origin]).collect();
    let mut candidates = preferred.iter();
    while !participants.iter().all(|it| it.has_quorum(|node| quorum.contains(&node))) {
        quorum.insert(*candidates.next()?);
    }
    Some(quorum)
}
