//! The two-phase commit protocol: voters validate and prepare a transaction, and Raft records one decision.
//!
//! 1. The router prepares the transaction on its *origin* under a [`Gid`].
//! 2. When the origin's publisher has decoded the PREPARE, a [`Coordinator`] requests votes from the voters of each
//!    [`Participant`], and proposes a decision to the [`DecisionLog`].
//! 3. On every node, a [`Branch`] serializes the vote, the apply workers and the effect of the decision.
//! 4. The origin commits, which publishes a *copy* of the transaction in its stream. The other nodes commit when they
//!    reach that copy. If the copy does not arrive, a substitute publishes another one.
//! 5. The decision is pruned when no member needs it any more; see [`Sweep`].
//!
//! Messages and proposals may be lost, repeated or delayed, and a timeout may expire at any time. The protocol relies
//! on the nodes to relay the stream of a lost node to each other, because a node that has committed a copy can no
//! longer publish the transaction itself.

pub mod branch;
pub mod coordinator;
mod decision_log;
mod gid;
mod participant;
mod proposal;
mod pruning;
mod rotation;

pub use self::branch::Branch;
pub use self::coordinator::Coordinator;
pub use self::decision_log::{Command, Commit, Decision, DecisionLog, Status};
pub use self::gid::{Gid, InvalidGid};
pub use self::participant::{Participant, Scope, Vote};
pub use self::proposal::{Condition, Proposal, voters};
pub use self::pruning::{Pruning, Sweep};
pub use self::rotation::VoterRotation;
