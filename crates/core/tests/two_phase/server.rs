//! The model's PostgreSQL servers and streams: row locks, prepared transactions, commits and causal delivery.

use std::rc::Rc;

use synapsedb_core::delivery::{self, Delivery, TransactionPoint};
use synapsedb_core::lsn::Lsn;
use synapsedb_core::time::Timestamp;
use synapsedb_core::two_phase::branch::Event;
use synapsedb_core::two_phase::{Status, coordinator};

use crate::agent::clock;
use crate::copies::Copies;
use crate::invariants::{observe, require};
use crate::model::{Model, node_id};
use crate::scenario::{R, Rule, T, U};
use crate::world::{Action, Entry, Positions, Statement, Violation, World, bit, has};

/// The copies of a write in the streams, up to the given positions.
pub fn copies(world: &World, positions: Positions, write: usize) -> Copies {
    let mut copies = Copies::default();
    for (publisher, stream) in world.streams.iter().enumerate() {
        let passed = &stream[..usize::from(positions[publisher])];
        if let Some(index) = passed.iter().position(|e| e.is_some_and(|e| e.write == write as u8)) {
            copies.insert(node_id(publisher), Lsn(index as u64 + 1));
        }
    }
    copies
}

impl Model {
    /// The client runs a global transaction on its origin, and the router prepares it.
    pub fn prepare(&mut self, world: &mut World, t: usize) -> Result<(), Violation> {
        let n = self.scenario.origins[t];
        if self.lock_holder(world, n, t).is_some() {
            return Ok(());
        }
        world.started |= bit(t);
        world.read[t] = world.nodes[n].committed;
        world.transactions[t].seen = world.nodes[n].positions;
        world.nodes[n].prepared |= bit(t);
        self.start_coordinator(world, t)?;
        self.step(world, n, t, Event::Prepared)
    }

    pub fn update_locally(&mut self, world: &mut World, n: usize) -> Result<(), Violation> {
        if self.lock_holder(world, n, U).is_some() {
            return Ok(());
        }
        world.started |= bit(U);
        world.read[U] = world.nodes[n].committed;
        self.publish(world, n, U, clock(U).0 as u8)
    }

    pub fn receive(&mut self, world: &mut World, n: usize, stream: usize) -> Result<(), Violation> {
        let (node, entry) = (&world.nodes[n], next_entry(world, n, stream));
        let point = TransactionPoint {
            origin: node_id(stream),
            commit_lsn: Lsn(u64::from(node.positions[stream]) + 1),
            commit_time: Timestamp(entry.time.into()),
            vector: self.vector(entry.seen),
        };
        let applied = self.vector(node.positions);
        let delivery = delivery::decide(&point, node_id(n), applied, Timestamp(1_000), 0);
        let is_cut_off = world.nodes[stream].is_lost && self.scenario.bypasses(Rule::Relay);
        if delivery != Delivery::Deliver || node.is_applying(stream) || is_cut_off {
            return Ok(());
        }
        match usize::from(entry.write) {
            U if self.lock_holder(world, n, U).is_some() => Ok(()),
            U => self.apply(world, n, stream),
            t => self.offer_copy(world, n, t, stream as u8),
        }
    }

    pub fn start(
        &mut self,
        world: &mut World,
        n: usize,
        t: usize,
        statement: Statement,
    ) -> Result<(), Violation> {
        let running = world.nodes[n].statements[t].replace(statement);
        assert!(matches!(running, None | Some(Statement::AbandonedVote)), "{running:?} is running");
        let is_blocked =
            matches!(statement, Statement::Apply { .. }) && self.lock_holder(world, n, t).is_some();
        if self.scenario.slow_statements || statement == Statement::Vote || is_blocked {
            return Ok(());
        }
        self.run(world, n, t)
    }

    pub fn run(&mut self, world: &mut World, n: usize, t: usize) -> Result<(), Violation> {
        match world.nodes[n].statements[t].unwrap() {
            Statement::Vote | Statement::CancelledVote | Statement::AbandonedVote => {
                return self.vote(world, n, t);
            }
            Statement::Rollback => {
                world.nodes[n].prepared &= !bit(t);
                // An expired transaction may have committed. The progress check then demands that its copy is applied.
                if self.logs.get(world.log).status(&self.gids[t]) != Status::Expired {
                    observe(world, t, false)?;
                }
                return self.complete(world, n, t, Event::RolledBack);
            }
            Statement::Publish { time } => {
                assert!(has(world.nodes[n].prepared, t));
                self.publish(world, n, t, time)?;
            }
            Statement::CommitPrepared { stream } => {
                assert!(has(world.nodes[n].prepared, t));
                self.apply(world, n, stream.into())?;
            }
            Statement::Apply { stream } => {
                if let Some(holder) = self.lock_holder(world, n, t) {
                    return self.wait(world, n, t, holder);
                }
                self.apply(world, n, stream.into())?;
                return self.complete(world, n, t, Event::Committed);
            }
        }
        world.nodes[n].prepared &= !bit(t);
        self.complete(world, n, t, Event::Committed)
    }

    /// Ends the running statement, and reports its result to the agent.
    pub fn complete(
        &mut self,
        world: &mut World,
        n: usize,
        t: usize,
        event: Event<'_>,
    ) -> Result<(), Violation> {
        if world.nodes[n].statements[t].take() == Some(Statement::AbandonedVote) {
            return Ok(());
        }
        if matches!(event, Event::Committed) && n == self.scenario.origins[t] {
            self.coordinate(world, t, coordinator::Event::Committed)?;
        }
        self.step(world, n, t, event)
    }

    /// Commits the next entry of a stream, together with the position.
    pub fn apply(&self, world: &mut World, n: usize, stream: usize) -> Result<(), Violation> {
        self.commit(world, n, next_entry(world, n, stream))?;
        world.nodes[n].positions[stream] += 1;
        Ok(())
    }

    fn vote(&mut self, world: &mut World, n: usize, t: usize) -> Result<(), Violation> {
        let seen = world.transactions[t].seen;
        let has_caught_up = self.vector(world.nodes[n].positions).covers(self.vector(seen));
        if !has_caught_up && !self.scenario.bypasses(Rule::AwaitSeenWrites) {
            return Ok(());
        }
        if let Some(holder) = self.lock_holder(world, n, t) {
            return self.wait(world, n, t, holder);
        }
        let is_stale = self.updates_row(t) && self.unseen_heads(world, n, seen) != 0;
        if is_stale && !self.scenario.bypasses(Rule::CheckVersions) {
            if self.scenario.bypasses(Rule::CheckBeforePrepare) {
                // A pipelined PREPARE has run, and the agent crashes before it can roll the transaction back.
                world.nodes[n].prepared |= bit(t);
                return self.perform(world, Action::Crash(n));
            }
            return self.complete(world, n, t, Event::VoteFailed);
        }
        world.nodes[n].prepared |= bit(t);
        self.complete(world, n, t, Event::Prepared)
    }

    fn wait(
        &mut self,
        world: &mut World,
        n: usize,
        t: usize,
        holder: usize,
    ) -> Result<(), Violation> {
        let gids = Rc::clone(&self.gids);
        if holder == t { Ok(()) } else { self.step(world, n, t, Event::BlockedBy(&gids[holder])) }
    }

    fn publish(
        &self,
        world: &mut World,
        n: usize,
        write: usize,
        time: u8,
    ) -> Result<(), Violation> {
        let entry = Entry { write: write as u8, time, seen: world.nodes[n].positions };
        self.commit(world, n, entry)?;
        world.streams[n][usize::from(entry.seen[n])] = Some(entry);
        world.nodes[n].positions[n] += 1;
        Ok(())
    }

    fn commit(&self, world: &mut World, n: usize, entry: Entry) -> Result<(), Violation> {
        let write = usize::from(entry.write);
        require(!has(world.nodes[n].committed, write), Violation::AppliedTwice)?;
        require(Timestamp(entry.time.into()) == clock(write), Violation::WrongCommitTime)?;
        if write != U {
            require(world.transactions[write].is_committed == Some(true), Violation::TwoOutcomes)?;
        }
        if self.updates_row(write) {
            world.nodes[n].heads = self.unseen_heads(world, n, entry.seen) | bit(write);
        }
        world.nodes[n].committed |= bit(write);
        Ok(())
    }

    /// The current versions of the row that a writer had not seen.
    fn unseen_heads(&self, world: &World, n: usize, seen: Positions) -> u8 {
        let node = &world.nodes[n];
        let is_seen = |write: usize| {
            let mut known = copies(world, node.positions, write);
            if self.scenario.bypasses(Rule::EitherCopyIsSeen) {
                let (publisher, lsn) = known.iter().next().unwrap();
                known = Copies::default();
                known.insert(publisher, lsn);
            }
            known.is_seen_by(self.vector(seen))
        };
        [T, R, U].into_iter().filter(|w| has(node.heads, *w) && !is_seen(*w)).map(bit).sum()
    }

    /// The prepared transaction for which a write has to wait.
    fn lock_holder(&self, world: &World, n: usize, write: usize) -> Option<usize> {
        let holds_lock = |t: &usize| has(world.nodes[n].prepared, *t) && self.updates_row(*t);
        [T, R].into_iter().find(holds_lock).filter(|_| self.updates_row(write))
    }
}

fn next_entry(world: &World, n: usize, stream: usize) -> Entry {
    world.streams[stream][usize::from(world.nodes[n].positions[stream])].unwrap()
}
