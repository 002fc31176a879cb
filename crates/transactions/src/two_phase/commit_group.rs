//! Lets concurrent commits of this node share a Raft entry, as `commit_delay` lets commits share a WAL flush. They then
//! also share the flushes, messages and wake-ups that follow the decision.
//!
//! To the protocol, a proposal that waits here is a delayed message.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use synapsedb_core::two_phase::Proposal;

use super::TwoPhase;

/// With fewer commits in progress, no proposal waits.
const CONCURRENT_MIN: usize = 6;
/// The first proposal of a group waits for at most as long as its votes took, up to this limit.
const DELAY_MAX: Duration = Duration::from_millis(20);

/// The proposals that are waiting.
pub(super) type CommitGroup = Arc<Mutex<Group<Proposal>>>;

/// The members of the current group.
pub(super) struct Group<T> {
    number: u64,
    members: Vec<T>,
}

/// The action that the member that has just joined must take.
#[derive(Debug, PartialEq, Eq)]
enum Action<T> {
    /// Limit the delay of the group with this number.
    StartTimer(u64),
    Wait,
    Complete(Vec<T>),
}

impl<T> Default for Group<T> {
    fn default() -> Self {
        Self { number: 0, members: Vec::new() }
    }
}

impl<T> Group<T> {
    /// Adds a member. A group is complete when it has half of the commits in progress, so that the
    /// other half keeps the nodes busy.
    fn join(&mut self, member: T, concurrent: usize) -> Action<T> {
        self.members.push(member);
        if concurrent < CONCURRENT_MIN || 2 * self.members.len() >= concurrent {
            Action::Complete(self.close(self.number))
        } else if self.members.len() == 1 {
            Action::StartTimer(self.number)
        } else {
            Action::Wait
        }
    }

    /// Takes the members of a group, unless that has been closed already.
    fn close(&mut self, number: u64) -> Vec<T> {
        if number != self.number {
            return Vec::new();
        }
        self.number += 1;
        std::mem::take(&mut self.members)
    }
}

/// Adds a member to a group, which is closed when it is complete, or `delay` after its first member has joined.
/// The member that closes it calls `process` with all members.
pub(super) fn submit<T: Send + 'static>(
    two_phase: &TwoPhase,
    group: &Arc<Mutex<Group<T>>>,
    member: T,
    concurrent: usize,
    delay: Duration,
    process: impl FnOnce(Vec<T>) + Send + 'static,
) {
    let action = group.lock().join(member, concurrent);
    match action {
        Action::Complete(members) => process(members),
        Action::Wait => {}
        Action::StartTimer(number) => {
            let group = group.clone();
            two_phase.spawn(async move {
                tokio::time::sleep(delay).await;
                let members = group.lock().close(number);
                if !members.is_empty() {
                    process(members);
                }
            });
        }
    }
}

/// Proposes a commit whose votes took `vote_time`.
pub(super) fn propose(two_phase: &TwoPhase, proposal: Proposal, vote_time: Duration) {
    let (concurrent, delay) = (two_phase.attempts.pending(), vote_time.min(DELAY_MAX));
    let recent = two_phase.recent.clone();
    submit(two_phase, &two_phase.group, proposal, concurrent, delay, move |proposals| {
        recent.node.raft.propose_decisions(proposals);
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commits_wait_only_under_load_and_are_proposed_once() {
        let mut group = Group::default();
        assert_eq!(group.join('a', 5), Action::Complete(vec!['a']));
        assert_eq!(group.join('b', 6), Action::StartTimer(1));
        assert_eq!(group.join('c', 6), Action::Wait);
        assert_eq!(group.join('d', 6), Action::Complete(vec!['b', 'c', 'd']));
        assert_eq!(group.join('e', 6), Action::StartTimer(2));
        assert!(group.close(1).is_empty());
        assert_eq!(group.close(2), ['e']);
    }
}
