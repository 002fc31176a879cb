//! The router's prepared statements on one server connection: those that responses have confirmed, and those that will
//! exist once all sent messages are processed. No I/O.
//!
//! After an error, a server skips messages up to the next Sync. A request can therefore rely on a statement that an
//! earlier request prepares only after the response has arrived; until then, it prepares the statement again.

use std::collections::HashMap;

use super::pending_responses::StatementId;

/// The statements that are prepared, or being prepared, on one server connection.
#[derive(Debug, Default)]
pub(crate) struct PreparedStatements {
    known: HashMap<StatementId, StatementState>,
    clock: u64,
    /// The number of statements once all sent messages are processed.
    count: usize,
}

/// The state of one statement. The statement exists on the server if no messages for it are in flight.
#[derive(Clone, Copy, Debug, Default)]
struct StatementState {
    /// The time of its last use.
    used: u64,
    is_there: bool,
    /// The number of outstanding messages that prepare or drop it.
    due: u32,
    /// Whether the statement exists once those messages are processed.
    will_be: bool,
    /// The request that contains the last of those messages.
    request: u64,
}

/// The messages that must be sent before a statement can be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PrepareAction {
    Nothing,
    Parse,
    /// A Close before the Parse, because it is not yet known whether the statement exists.
    CloseAndParse,
}

impl PreparedStatements {
    /// Returns the messages that must be sent before a request can use a statement.
    pub(crate) fn need(&mut self, id: StatementId, request: u64) -> PrepareAction {
        self.clock += 1;
        match self.known.get_mut(&id) {
            None => PrepareAction::Parse,
            Some(known) => {
                known.used = self.clock;
                let is_sure = known.due == 0 || known.will_be && known.request == request;
                if is_sure { PrepareAction::Nothing } else { PrepareAction::CloseAndParse }
            }
        }
    }

    /// Whether the statement exists, or will exist.
    pub(crate) fn is_known(&self, id: StatementId) -> bool {
        self.known.get(&id).is_some_and(|known| known.will_be)
    }

    /// Records that the required messages were sent; `Nothing` changes nothing.
    pub(crate) fn send(&mut self, id: StatementId, request: u64, need: PrepareAction) {
        let messages = match need {
            PrepareAction::Nothing => return,
            PrepareAction::Parse => 1,
            PrepareAction::CloseAndParse => 2,
        };
        let known = self.known.entry(id).or_default();
        self.count += usize::from(!known.will_be);
        (known.used, known.will_be, known.request) = (self.clock, true, request);
        known.due += messages;
    }

    /// Returns the least recently used statement if there will be more than `max`. The request then drops that
    /// statement.
    pub(crate) fn evict(&mut self, max: usize, request: u64) -> Option<StatementId> {
        if self.count <= max.max(1) {
            return None;
        }
        let will_be = self.known.iter().filter(|(_, known)| known.will_be);
        let id = *will_be.min_by_key(|(_, known)| known.used)?.0;
        self.close(id, request);
        Some(id)
    }

    /// Records that a request closes a statement.
    pub(crate) fn close(&mut self, id: StatementId, request: u64) {
        let Some(known) = self.known.get_mut(&id) else { return };
        self.count -= usize::from(known.will_be);
        (known.will_be, known.request) = (false, request);
        known.due += 1;
    }

    /// Records the response to a message, after which the statement exists or does not.
    pub(crate) fn answered(&mut self, id: StatementId, is_there: bool) {
        if let Some(known) = self.known.get_mut(&id) {
            known.is_there = is_there;
        }
        self.skipped(id);
    }

    /// Records that a message was skipped.
    pub(crate) fn skipped(&mut self, id: StatementId) {
        let Some(known) = self.known.get_mut(&id) else { return };
        known.due = known.due.saturating_sub(1);
        if known.due > 0 {
            return;
        }
        self.count -= usize::from(known.will_be);
        known.will_be = known.is_there;
        self.count += usize::from(known.will_be);
        if !known.is_there {
            self.known.remove(&id);
        }
    }

    /// Records that the server has dropped all existing statements.
    pub(crate) fn all_dropped(&mut self) {
        self.known.retain(|_, known| {
            known.is_there = false;
            known.due > 0
        });
        self.count = self.known.values().filter(|known| known.will_be).count();
    }

    pub(crate) fn count(&self) -> usize {
        self.count
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    /// A client's next step: use a statement, fail, end its request, or read one more response.
    #[derive(Clone, Copy, Debug)]
    enum Step {
        Use(StatementId),
        Fail,
        Sync,
        Answer,
    }

    /// A message that was sent to the server.
    #[derive(Clone, Copy, Debug)]
    enum SentMessage {
        Parse(StatementId),
        Close(StatementId),
        Use(StatementId),
        Fail,
        Sync,
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            6 => (1..6_u64).prop_map(Step::Use),
            1 => Just(Step::Fail),
            3 => Just(Step::Sync),
            4 => Just(Step::Answer),
        ]
    }

    proptest! {
        /// However requests and responses interleave, no statement is missing or prepared twice, except after an error.
        #[test]
        fn a_statement_is_always_prepared_before_use(steps in prop::collection::vec(step(), 0..200)) {
            const MAX: usize = 3;
            let (mut prepared, mut request) = (PreparedStatements::default(), 0);
            let mut way = std::collections::VecDeque::new();
            let (mut server, mut skips) = (BTreeSet::new(), false);
            for step in steps.into_iter().chain([Step::Sync]).chain([Step::Answer; 2_000]) {
                match step {
                    Step::Use(id) => {
                        let need = prepared.need(id, request);
                        prepared.send(id, request, need);
                        if need == PrepareAction::CloseAndParse {
                            way.push_back(SentMessage::Close(id));
                        }
                        if need != PrepareAction::Nothing {
                            while let Some(evicted) = prepared.evict(MAX, request) {
                                prop_assert_ne!(evicted, id);
                                way.push_back(SentMessage::Close(evicted));
                            }
                            way.push_back(SentMessage::Parse(id));
                        }
                        way.push_back(SentMessage::Use(id));
                    }
                    Step::Fail => way.push_back(SentMessage::Fail),
                    Step::Sync => {
                        way.push_back(SentMessage::Sync);
                        request += 1;
                    }
                    Step::Answer => match way.pop_front() {
                        Some(SentMessage::Sync) => skips = false,
                        Some(SentMessage::Parse(id) | SentMessage::Close(id)) if skips => prepared.skipped(id),
                        Some(SentMessage::Parse(id)) => {
                            prop_assert!(server.insert(id), "{} is there already", id);
                            prepared.answered(id, true);
                        }
                        Some(SentMessage::Close(id)) => {
                            server.remove(&id);
                            prepared.answered(id, false);
                        }
                        Some(SentMessage::Use(id)) => prop_assert!(skips || server.contains(&id), "{}", id),
                        Some(SentMessage::Fail) => skips = true,
                        None => {}
                    },
                }
            }
            prop_assert_eq!(prepared.count(), server.len());
            let known: BTreeSet<_> = prepared.known.keys().copied().collect();
            prop_assert_eq!(known, server);
        }
    }

    #[test]
    fn the_least_recently_used_statement_is_evicted() {
        let mut prepared = PreparedStatements::default();
        for id in [1, 2] {
            let need = prepared.need(id, 0);
            prepared.send(id, 0, need);
            prepared.answered(id, true);
        }
        assert_eq!((prepared.need(1, 1), prepared.evict(2, 1)), (PrepareAction::Nothing, None));
        assert_eq!(prepared.evict(1, 1), Some(2));
        prepared.answered(2, false);
        assert_eq!((prepared.count(), prepared.need(2, 2)), (1, PrepareAction::Parse));
        prepared.all_dropped();
        assert_eq!((prepared.count(), prepared.need(1, 2)), (0, PrepareAction::Parse));
    }
}
