//! The model's agents, which pass events to the product code and perform its effects.

use std::collections::BTreeSet;
use std::rc::Rc;

use synapsedb_core::ids::NodeId;
use synapsedb_core::time::Timestamp;
use synapsedb_core::two_phase::branch::{self, Context, CopyAction};
use synapsedb_core::two_phase::coordinator::{self, Response};
use synapsedb_core::two_phase::{
    Branch, Command, Coordinator, DecisionLog, Participant, Pruning, Status, Sweep, Vote,
};

use crate::invariants::{observe, require};
use crate::model::{Model, node_id};
use crate::scenario::Rule;
use crate::server::copies;
use crate::world::{Statement, Violation, World, bit, has};

/// The clock of a transaction's coordinator. It is constant, so that equivalent states are equal.
pub fn clock(write: usize) -> Timestamp {
    Timestamp(10 + write as i64)
}

impl Model {
    pub fn start_coordinator(&mut self, world: &mut World, t: usize) -> Result<(), Violation> {
        let voters = if self.scenario.bypasses(Rule::Quorum) {
            [self.gids[t].origin()].into()
        } else {
            (0..3).map(node_id).collect()
        };
        let participants = vec![Participant { voters, scope: self.scenario.scope }];
        let preferred = self.scenario.preferred.get(t).copied().map(node_id);
        let (coordinator, effects) =
            Coordinator::start(clock(t), self.gids[t].clone(), participants, preferred.as_slice());
        self.store_coordinator(world, t, coordinator, effects)
    }

    pub fn coordinate(
        &mut self,
        world: &mut World,
        t: usize,
        event: coordinator::Event<'_>,
    ) -> Result<(), Violation> {
        let Some(index) = world.transactions[t].coordinator else { return Ok(()) };
        let before = self.coordinators.get(index);
        let mut coordinator = Coordinator::clone(&before);
        let effects = coordinator.step(clock(t), event);
        if effects.is_empty() && coordinator == *before {
            return Ok(());
        }
        self.store_coordinator(world, t, coordinator, effects)
    }

    /// Passes an event to the branch of transaction `t` on node `n`.
    pub fn step(
        &mut self,
        world: &mut World,
        n: usize,
        t: usize,
        event: branch::Event<'_>,
    ) -> Result<(), Violation> {
        let (log, gids) = (self.logs.get(world.nodes[n].log), Rc::clone(&self.gids));
        let node = &mut world.nodes[n];
        let mut status = log.status(&gids[t]);
        match (self.scenario.bypassed, event, status) {
            (Some(Rule::Wound), branch::Event::BlockedBy(_), _)
            | (Some(Rule::AbortOnTimeout), branch::Event::Timeout, Status::Undecided)
            | (Some(Rule::Substitute), branch::Event::Timeout, Status::Committed(_)) => {
                return Ok(());
            }
            (Some(Rule::AbortThroughRaft), branch::Event::Timeout, Status::Undecided) => {
                status = Status::Aborted;
            }
            (Some(Rule::PresumeAbort), _, Status::Expired) => status = Status::Undecided,
            (Some(Rule::NoVoteAfterApply), branch::Event::VoteRequested, _)
                if has(node.committed, t) && node.statements[t].is_none() =>
            {
                (node.branches[t], status) = (Branch::default(), Status::Undecided);
            }
            _ => {}
        }
        let context = Context { here: node_id(n), gid: &gids[t], status };
        for effect in node.branches[t].step(&context, event) {
            self.perform_effect(world, n, t, effect)?;
        }
        Ok(())
    }

    /// The apply worker of `stream` has reached a copy of transaction `t`.
    pub fn offer_copy(
        &mut self,
        world: &mut World,
        n: usize,
        t: usize,
        stream: u8,
    ) -> Result<(), Violation> {
        let node = &mut world.nodes[n];
        let action = match (node.branches[t].offer_copy(), self.scenario.bypassed) {
            (CopyAction::CommitPrepared, Some(Rule::AdoptVote))
            | (CopyAction::Skip, Some(Rule::SkipSecondCopy)) => CopyAction::Apply,
            (CopyAction::CancelVote, Some(Rule::CancelVote)) => {
                return self.apply(world, n, stream.into());
            }
            (action, _) => action,
        };
        match action {
            CopyAction::Apply => return self.start(world, n, t, Statement::Apply { stream }),
            CopyAction::CommitPrepared => {
                return self.start(world, n, t, Statement::CommitPrepared { stream });
            }
            CopyAction::Skip => node.positions[usize::from(stream)] += 1,
            CopyAction::CancelVote => node.statements[t] = Some(Statement::CancelledVote),
            CopyAction::Wait => {}
        }
        Ok(())
    }

    /// Prunes as early as any sweep could: every node is suspected to be down, and the streams end with the copies.
    pub fn prune(&mut self, world: &mut World, t: usize) -> Result<(), Violation> {
        let (log, gid) = (self.logs.get(world.log), self.gids[t].clone());
        let members: BTreeSet<_> = (0..3).map(node_id).collect();
        let horizon = Timestamp(i64::MAX);
        let mut sweep = Sweep { horizon, voters: members.clone(), members, ..Sweep::default() };
        match self.scenario.bypassed {
            Some(Rule::PruneAfterMajority) => sweep.voters = [gid.origin()].into(),
            Some(Rule::PruneAfterAllCommitted) => sweep.members.clear(),
            _ => {}
        }
        let node = |id: NodeId| &world.nodes[usize::from(id.get() - 1)];
        let command = match sweep.decide(&gid, log.status(&gid), |id| has(node(id).committed, t)) {
            Pruning::Keep => return Ok(()),
            Pruning::Now(command) => command,
            Pruning::AfterCopies(command) => {
                let ends = copies(world, [3; 3], t).iter().collect();
                if !sweep.have_all_passed(&ends, |id| Some(self.vector(node(id).positions)))
                    && !self.scenario.bypasses(Rule::PruneAfterAllCopies)
                {
                    return Ok(());
                }
                command
            }
        };
        self.propose(world, command)
    }

    /// Raft commits a command.
    pub fn append(&mut self, world: &mut World, index: u16) -> Result<(), Violation> {
        let key = (world.log, index);
        let next = self.log_transitions.get(&key).copied().unwrap_or_else(|| {
            let mut command = Command::clone(&self.commands.get(index));
            let mut log = DecisionLog::clone(&self.logs.get(world.log));
            if let Command::Prune { gid, known } = &mut command
                && let Status::Committed(commit) = log.status(gid)
                && self.scenario.bypasses(Rule::PruneKnowsSubstitutes)
            {
                *known = commit.substitutes.len();
            }
            if let (Some(Rule::CompareAndSet), Command::Commit { .. } | Command::Abort { .. })
            | (Some(Rule::LowWaterMark), Command::Prune { .. }) =
                (self.scenario.bypassed, &command)
            {
                log = DecisionLog::default();
            }
            log.apply(&[command]);
            let next = self.logs.insert(log);
            self.log_transitions.insert(key, next);
            next
        });
        if std::mem::replace(&mut world.log, next) == next {
            return Ok(());
        }
        if !self.scenario.slow_raft {
            world.nodes.iter_mut().filter(|node| !node.is_lost).for_each(|node| node.log = next);
        }
        let log = self.logs.get(next);
        for t in 0..self.scenario.origins.len() {
            match log.status(&self.gids[t]) {
                Status::Committed(_) => observe(world, t, true)?,
                Status::Aborted => observe(world, t, false)?,
                Status::Undecided | Status::Expired => {}
            }
        }
        Ok(())
    }

    fn store_coordinator(
        &mut self,
        world: &mut World,
        t: usize,
        coordinator: Coordinator,
        effects: Vec<coordinator::Effect>,
    ) -> Result<(), Violation> {
        for effect in effects {
            match effect {
                coordinator::Effect::RequestVote(voter) => {
                    world.transactions[t].requests |= bit(usize::from(voter.get() - 1));
                }
                coordinator::Effect::Propose(command) => {
                    world.unreliable_proposals |= 1 << self.commands.insert(command);
                }
                coordinator::Effect::Respond(Response::Committed) => {
                    let origin = &world.nodes[self.scenario.origins[t]];
                    require(has(origin.committed, t), Violation::TwoOutcomes)?;
                }
                coordinator::Effect::Respond(Response::Aborted) => observe(world, t, false)?,
                coordinator::Effect::Respond(Response::Unknown) => {}
            }
        }
        let transaction = &mut world.transactions[t];
        if !coordinator.is_voting() {
            (transaction.yes_votes, transaction.no_votes) = (0, 0);
        }
        transaction.coordinator =
            (!coordinator.is_finished()).then(|| self.coordinators.insert(coordinator));
        Ok(())
    }

    fn perform_effect(
        &mut self,
        world: &mut World,
        n: usize,
        t: usize,
        effect: branch::Effect,
    ) -> Result<(), Violation> {
        let transaction = &mut world.transactions[t];
        match effect {
            branch::Effect::StartVote => return self.start(world, n, t, Statement::Vote),
            branch::Effect::CancelVote => {
                world.nodes[n].statements[t] = Some(Statement::CancelledVote)
            }
            branch::Effect::SendVote(vote) => {
                if transaction.coordinator.is_some_and(|c| self.coordinators.get(c).is_voting()) {
                    match vote {
                        Vote::Yes => transaction.yes_votes |= bit(n),
                        Vote::No => transaction.no_votes |= bit(n),
                    }
                }
            }
            branch::Effect::Publish(time) => {
                let delay = u8::from(self.scenario.bypasses(Rule::CommitTime)) * 100;
                return self.start(world, n, t, Statement::Publish { time: time.0 as u8 + delay });
            }
            branch::Effect::RollbackPrepared => {
                return self.start(world, n, t, Statement::Rollback);
            }
            branch::Effect::Propose(command) => return self.propose(world, command),
        }
        Ok(())
    }

    /// Proposes a command that is repeated until it arrives.
    fn propose(&mut self, world: &mut World, command: Command) -> Result<(), Violation> {
        let index = self.commands.insert(command);
        if !self.scenario.slow_raft {
            return self.append(world, index);
        }
        world.repeated_proposals |= 1 << index;
        Ok(())
    }
}
