//! The actions of the model, and its network and faults.

use std::collections::HashMap;
use std::hash::Hash;
use std::rc::Rc;

use synapsedb_core::ids::NodeId;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::outcome::Id;
use synapsedb_core::time::Timestamp;
use synapsedb_core::two_phase::{
    Branch, Command, Coordinator, DecisionLog, Gid, Status, Vote, branch, coordinator,
};
use synapsedb_core::version::VersionVector;

use crate::scenario::{Fault, Rule, Scenario, U};
use crate::world::{Action, Node, Positions, Statement, Violation, World, has};

/// The scenario, and the values to which states refer by index.
pub struct Model {
    pub scenario: Scenario,
    pub gids: Rc<[Gid; 2]>,
    pub logs: Table<DecisionLog>,
    pub coordinators: Table<Coordinator>,
    pub commands: Table<Command>,
    /// The log that results from a log and a command.
    pub log_transitions: HashMap<(u16, u16), u16>,
    vectors: Vec<VersionVector>,
}

/// Assigns equal indexes to equal values, which keeps states small.
pub struct Table<V> {
    values: Vec<Rc<V>>,
    indexes: HashMap<Rc<V>, u16>,
}

pub fn node_id(n: usize) -> NodeId {
    NodeId::new(n as u16 + 1).unwrap()
}

impl<V: Eq + Hash> Table<V> {
    fn new() -> Self {
        Self { values: vec![], indexes: HashMap::new() }
    }

    pub fn get(&self, index: u16) -> Rc<V> {
        Rc::clone(&self.values[usize::from(index)])
    }

    pub fn insert(&mut self, value: V) -> u16 {
        *self.indexes.entry(Rc::new(value)).or_insert_with_key(|value| {
            self.values.push(Rc::clone(value));
            u16::try_from(self.values.len() - 1).unwrap()
        })
    }
}

impl Model {
    pub fn new(scenario: Scenario) -> Self {
        let gid = |t: usize| {
            let origin = node_id(scenario.origins.get(t).copied().unwrap_or_default());
            Gid::new(Timestamp(t as i64), origin, Id::new(origin, 0, t as u64), "bank").unwrap()
        };
        let vector = |code: u64| (0..3).map(|n| (node_id(n), Lsn(code >> (2 * n) & 3))).collect();
        let mut logs = Table::new();
        logs.insert(DecisionLog::default());
        Self {
            scenario,
            gids: Rc::new([gid(0), gid(1)]),
            logs,
            coordinators: Table::new(),
            commands: Table::new(),
            log_transitions: HashMap::new(),
            vectors: (0..64).map(vector).collect(),
        }
    }

    pub fn initial(&self) -> World {
        let mut world = World { early_timeouts: self.scenario.early_timeouts, ..World::default() };
        if let Some(n) = self.scenario.down {
            world.nodes[n].is_lost = true;
        }
        world
    }

    pub fn vector(&self, [a, b, c]: Positions) -> &VersionVector {
        &self.vectors[usize::from(a | b << 2 | c << 4)]
    }

    pub fn updates_row(&self, write: usize) -> bool {
        write == U || self.scenario.updates_row
    }

    /// The actions that may have an effect.
    pub fn actions(&self, world: &World) -> Vec<Action> {
        let mut actions = Vec::with_capacity(48);
        let mut add = |is_enabled: bool, action| {
            if is_enabled {
                actions.push(action);
            }
        };
        let Scenario { origins, lossy, pruning, faults, local_writers, .. } = self.scenario;
        for (t, &origin) in origins.iter().enumerate() {
            let is_coordinated = world.transactions[t].coordinator.is_some();
            add(!has(world.started, t) && !world.nodes[origin].is_lost, Action::Prepare(t));
            add(is_coordinated && world.nodes[origin].log != 0, Action::NotifyCoordinator(t));
            add(is_coordinated && lossy, Action::TimeOutCoordinator(t));
            let coordinator = world.transactions[t].coordinator;
            let has_reserve = coordinator.is_some_and(|it| self.coordinators.get(it).has_reserve());
            add(
                has_reserve && !self.scenario.bypasses(Rule::AskReserveAfterDelay),
                Action::Delay(t),
            );
            add(pruning && world.log != 0, Action::Prune(t));
        }
        for (n, node) in world.nodes.iter().enumerate().filter(|(_, node)| !node.is_lost) {
            for (t, transaction) in world.transactions.iter().enumerate() {
                let (statement, is_active) = (node.statements[t], !node.branches[t].is_idle());
                add(has(transaction.requests, n), Action::DeliverRequest(n, t));
                add(statement.is_some(), Action::Run(n, t));
                add(statement == Some(Statement::CancelledVote), Action::Cancel(n, t));
                add(is_active && node.log != 0, Action::NotifyBranch(n, t));
                add(is_active && lossy, Action::TimeOutBranch(n, t));
            }
            for stream in 0..3 {
                add(next_entry_exists(world, n, stream), Action::Receive(n, stream));
            }
            add(node.log != world.log, Action::ReplicateLog(n));
            add(!has(world.started, U) && local_writers.contains(&n), Action::UpdateLocally(n));
            add(!world.has_failed && faults.contains(&Fault::Crash), Action::Crash(n));
            if !world.has_failed && faults.contains(&Fault::Loss) {
                (received(world, n)..=node.positions[n])
                    .for_each(|k| add(true, Action::Lose(n, k)));
            }
        }
        for (t, transaction) in world.transactions.iter().enumerate() {
            for n in 0..3 {
                add(has(transaction.yes_votes, n), Action::DeliverYes(n, t));
                add(has(transaction.no_votes, n), Action::DeliverNo(n, t));
            }
        }
        let proposals = world.unreliable_proposals | world.repeated_proposals;
        for index in 0..self.commands.values.len() {
            add(proposals >> index & 1 == 1, Action::DeliverProposal(index));
        }
        actions
    }

    /// Whether progress can rely on an action other than a timeout.
    pub fn is_certain(&self, world: &World, action: Action) -> bool {
        match action {
            Action::UpdateLocally(_) | Action::Crash(_) | Action::Lose(..) => false,
            Action::DeliverRequest(..) | Action::DeliverYes(..) | Action::DeliverNo(..) => {
                !self.scenario.lossy
            }
            Action::DeliverProposal(index) => {
                !self.scenario.lossy || world.repeated_proposals >> index & 1 == 1
            }
            _ => true,
        }
    }

    pub fn perform(&mut self, world: &mut World, action: Action) -> Result<(), Violation> {
        use branch::Event as ToBranch;
        use coordinator::Event as ToCoordinator;
        let voted = |n, vote| ToCoordinator::Voted(node_id(n), vote);
        match action {
            Action::Prepare(t) => self.prepare(world, t)?,
            Action::UpdateLocally(n) => self.update_locally(world, n)?,
            Action::DeliverRequest(n, t) => self.step(world, n, t, ToBranch::VoteRequested)?,
            Action::DeliverYes(n, t) => self.coordinate(world, t, voted(n, Vote::Yes))?,
            Action::DeliverNo(n, t) => self.coordinate(world, t, voted(n, Vote::No))?,
            Action::DeliverProposal(index) => self.append(world, index as u16)?,
            Action::Run(n, t) => self.run(world, n, t)?,
            Action::Cancel(n, t) => self.complete(world, n, t, ToBranch::VoteFailed)?,
            Action::Receive(n, stream) => self.receive(world, n, stream)?,
            Action::ReplicateLog(n) => world.nodes[n].log = world.log,
            Action::NotifyBranch(n, t) => self.step(world, n, t, ToBranch::LogChanged)?,
            Action::NotifyCoordinator(t) => {
                let log = self.logs.get(world.nodes[self.scenario.origins[t]].log);
                self.coordinate(world, t, ToCoordinator::LogChanged(log.status(&self.gids[t])))?;
            }
            Action::TimeOutBranch(n, t) => self.step(world, n, t, ToBranch::Timeout)?,
            Action::TimeOutCoordinator(t) => self.coordinate(world, t, ToCoordinator::Timeout)?,
            Action::Delay(t) => self.coordinate(world, t, ToCoordinator::Delayed)?,
            Action::Prune(t) => self.prune(world, t)?,
            Action::Crash(n) => self.crash(world, n),
            Action::Lose(n, entries) => {
                self.stop_agent(world, n);
                world.nodes[n] = Node { is_lost: true, ..Node::default() };
                world.streams[n][usize::from(entries)..].fill(None);
            }
        }
        Ok(())
    }

    fn crash(&mut self, world: &mut World, n: usize) {
        self.stop_agent(world, n);
        for t in 0..2 {
            let is_recorded = self.logs.get(world.log).status(&self.gids[t]) != Status::Expired
                && !self.scenario.bypasses(Rule::RecoverCommitted);
            let node = &mut world.nodes[n];
            let is_prepared =
                has(node.prepared, t) && !self.scenario.bypasses(Rule::RecoverPrepared);
            node.branches[t] = Branch::recover(is_prepared, is_recorded && has(node.committed, t));
            let survives = node.statements[t] == Some(Statement::Vote)
                && self.scenario.bypasses(Rule::TerminateOldSessions);
            node.statements[t] = survives.then_some(Statement::AbandonedVote);
            node.log = world.log;
        }
    }

    fn stop_agent(&self, world: &mut World, n: usize) {
        world.has_failed = true;
        // Any branch may have been the proposer. The surviving branches have to propose again.
        world.unreliable_proposals |= std::mem::take(&mut world.repeated_proposals);
        for (transaction, origin) in world.transactions.iter_mut().zip(self.scenario.origins) {
            if *origin == n {
                (transaction.coordinator, transaction.yes_votes, transaction.no_votes) =
                    (None, 0, 0);
            }
        }
    }
}

fn next_entry_exists(world: &World, n: usize, stream: usize) -> bool {
    let position = usize::from(world.nodes[n].positions[stream]);
    world.streams[stream].get(position).is_some_and(Option::is_some)
}

/// How many entries of a stream have certainly reached another node.
fn received(world: &World, stream: usize) -> u8 {
    let peers = world.nodes.iter().enumerate().filter(|(n, _)| *n != stream);
    let received = |node: &Node| node.positions[stream] + u8::from(node.is_applying(stream));
    peers.map(|(_, node)| received(node)).max().unwrap()
}

impl Node {
    /// Whether the apply worker of a stream is running a statement.
    pub fn is_applying(&self, of: usize) -> bool {
        self.statements.iter().any(|statement| {
            matches!(statement, Some(Statement::Apply { stream } | Statement::CommitPrepared { stream })
                if usize::from(*stream) == of)
        })
    }
}
