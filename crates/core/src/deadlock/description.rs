//! Describes waits and deadlocks in the style of PostgreSQL's deadlock report.

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::graph::{Graph, Vertex, Wait, WaitKind};
use super::reduction::Deadlock;

/// How many waits a description lists. The lock queues of a deadlock can contain thousands.
const WAITS_MAX: usize = 50;

/// The waits and the statements of a deadlock.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Description {
    /// One sentence per wait.
    waits: Vec<String>,
    statements: Vec<Statement>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Statement {
    session: String,
    role: String,
    text: String,
}

impl Description {
    /// Describes a deadlock of `graph`.
    pub fn new(graph: &Graph, deadlock: &Deadlock) -> Self {
        let listed = &deadlock.waits[..deadlock.waits.len().min(WAITS_MAX)];
        let mut waits: Vec<_> =
            listed.iter().map(|wait| format!("{}.", capitalize(wait))).collect();
        if deadlock.waits.len() > WAITS_MAX {
            waits.push(format!("{} more waits are not shown.", deadlock.waits.len() - WAITS_MAX));
        }
        let mut seen = BTreeSet::new();
        let waiters = listed.iter().map(|wait| &wait.waiter).filter(|waiter| seen.insert(*waiter));
        let statement = |waiter: &Vertex| {
            let backend = graph.sessions.get(waiter)?;
            let (role, text) = (backend.role.clone(), backend.statement.clone());
            Some(Statement { session: capitalize(waiter), role, text })
        };
        Self { waits, statements: waiters.filter_map(statement).collect() }
    }

    /// The text of a DETAIL field. It contains only the statements of the roles for which `may_see` returns true.
    pub fn detail(&self, may_see: impl Fn(&str) -> bool) -> String {
        let statements = self.statements.iter().map(|Statement { session, role, text }| {
            format!("{session}: {}", if may_see(role) { text } else { "<insufficient privilege>" })
        });
        self.waits.iter().cloned().chain(statements).collect::<Vec<_>>().join("\n")
    }
}

impl fmt::Display for Vertex {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Session { node, pid } => write!(f, "process {pid} on node {node}"),
            Self::Global(gid) => write!(f, "global transaction \"{gid}\" of node {}", gid.origin()),
            Self::Vote { node, gid } => write!(f, "the vote of node {node} on \"{gid}\""),
            Self::Prepared { node, gid } => {
                write!(f, "prepared transaction \"{gid}\" on node {node}")
            }
            Self::Apply { node, origin } => {
                write!(f, "the apply worker for origin {origin} on node {node}")
            }
        }
    }
}

impl fmt::Display for WaitKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Lock { lock, .. } => f.write_str(lock),
            Self::Votes => f.write_str("votes"),
            Self::CatchUp => f.write_str("replication to catch up"),
            Self::Stream(lsn) => write!(f, "the transaction at {lsn}"),
            Self::Copy => f.write_str("its commit to be applied"),
            Self::Peers(_) => f.write_str("other nodes to apply its commit"),
        }
    }
}

impl fmt::Display for Wait {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} waits for {}", self.waiter, self.kind)?;
        if self.needed < self.blockers.len() {
            write!(f, " ({} of {})", self.needed, self.blockers.len())?;
        }
        let blockers: Vec<_> = self.blockers.iter().map(Vertex::to_string).collect();
        write!(f, "; blocked by {}", blockers.join(" and "))
    }
}

fn capitalize(phrase: &impl fmt::Display) -> String {
    let mut text = phrase.to_string();
    if let Some(first) = text.get_mut(..1) {
        first.make_ascii_uppercase();
    }
    text
}
