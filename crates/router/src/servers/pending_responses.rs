//! Tracks the outstanding responses of a server connection in order, so that responses to the router's own messages are
//! not forwarded to the client. No I/O.

use std::collections::VecDeque;

/// A prepared statement of the router, by its number; the unnamed statement has none.
pub(crate) type StatementId = u64;

/// One outstanding response. Only responses that must be distinguished, or that end a cycle, have an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PendingResponse {
    /// ParseComplete that the client waits for, of a named statement.
    Parse(StatementId),
    /// ParseComplete that the client waits for, of the unnamed statement.
    Unnamed,
    /// ParseComplete of a statement that the router prepared again.
    Injected(Option<StatementId>),
    /// The router's own description of a statement, which immediately follows its ParseComplete.
    Description(StatementId),
    /// ParseComplete or CloseComplete of a statement that exists only for one response.
    Answer,
    /// ParseComplete of a statement on the client's own backend, or of a substitute for one that the server has.
    Named,
    /// The error of a Parse with a duplicate name.
    Taken,
    /// ParseComplete or CloseComplete that the client waits for, and that changes nothing here.
    Plain,
    /// CloseComplete that the client waits for, which removes a statement name.
    Closed,
    /// ParseComplete of the placeholder for a prepared DEALLOCATE, which removes a statement name.
    Deallocated,
    /// CloseComplete of a statement that the router dropped.
    Evicted(StatementId),
    /// CloseComplete between extended messages and a Query with no Sync in between.
    Fence,
    /// CloseComplete that precedes the responses to a marker.
    Marker,
    /// ReadyForQuery of the router's own Sync.
    HiddenSync,
    /// ReadyForQuery of the router's own Query, whose entire response is hidden.
    Prelude,
    /// The end of a COPY from the client, which has no response.
    CopyEnd,
    /// ReadyForQuery of a Sync.
    Sync,
    /// ReadyForQuery of a Query or FunctionCall.
    Query,
}

/// How a ParseComplete or CloseComplete is handled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// The message is forwarded to the client.
    Pass,
    /// The message is dropped, because the router requested it.
    Swallow,
}

/// A message that gets no response because it failed or the server skipped it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SkippedMessage {
    /// The server was to prepare or drop this statement.
    Statement(StatementId),
    /// The client has named a statement, or removed a name.
    Name,
    /// The client has tried to use a duplicate name.
    Taken,
    /// The unnamed statement was to be prepared, either by the client or again by the router.
    Unnamed { by_client: bool },
}

/// The effect of a ParseComplete or CloseComplete.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Completion {
    pub(crate) verdict: Verdict,
    /// One of the client's statement names was redefined or removed.
    pub(crate) is_name: bool,
    /// One of the router's statements was created or dropped.
    pub(crate) statement: Option<(StatementId, bool)>,
}

/// The outstanding responses of one server connection.
#[derive(Debug, Default)]
pub(crate) struct PendingResponses {
    due: VecDeque<PendingResponse>,
    /// The number of entries of `due` that prepare the unnamed statement.
    unnamed: usize,
    /// The number of requests that have been sent completely.
    request: u64,
    /// Entries of `due` that end with ReadyForQuery.
    cycles: usize,
    /// The server has reported an error and skips everything up to the next Sync.
    skipping: bool,
    /// The incoming messages respond to a marker, up to its CommandComplete.
    marking: bool,
    /// The server takes CopyData and ignores Sync, up to the next CopyDone or CopyFail.
    copying: bool,
    /// The rest of the client's request waits for the responses so far.
    holds_client: bool,
}

impl PendingResponses {
    pub(crate) fn parse(&mut self, id: StatementId) {
        self.due.push_back(PendingResponse::Parse(id));
    }

    pub(crate) fn parse_unnamed(&mut self) {
        self.due.push_back(PendingResponse::Unnamed);
        self.unnamed += 1;
    }

    pub(crate) fn injected(&mut self, id: Option<StatementId>) {
        self.due.push_back(PendingResponse::Injected(id));
        self.unnamed += usize::from(id.is_none());
    }

    pub(crate) fn description(&mut self, id: StatementId) {
        self.due.push_back(PendingResponse::Description(id));
    }

    /// The statement that the server is describing for the router.
    pub(crate) fn describing(&self) -> Option<StatementId> {
        if let Some(PendingResponse::Description(id)) = self.due.front() { Some(*id) } else { None }
    }

    pub(crate) fn described(&mut self) {
        self.due.pop_front();
    }

    pub(crate) fn hold_client(&mut self) {
        self.holds_client = true;
    }

    pub(crate) fn holds_client(&self) -> bool {
        self.holds_client
    }

    /// Whether the client's held request may now continue. Returns true only once per hold.
    pub(crate) fn releases_client(&mut self) -> bool {
        self.holds_client && self.is_drained() && std::mem::take(&mut self.holds_client)
    }

    pub(crate) fn answer(&mut self) {
        self.due.push_back(PendingResponse::Answer);
    }

    /// A Parse was sent that gives the client a statement name, and the connection no statement of the router.
    pub(crate) fn names_statement(&mut self) {
        self.due.push_back(PendingResponse::Named);
    }

    /// A Parse with a duplicate name was sent.
    pub(crate) fn taken(&mut self) {
        self.due.push_back(PendingResponse::Taken);
    }

    /// A Parse or Close was sent that changes no tracked state.
    pub(crate) fn plain(&mut self) {
        self.due.push_back(PendingResponse::Plain);
    }

    /// A Close that removes a statement name was sent.
    pub(crate) fn closed(&mut self) {
        self.due.push_back(PendingResponse::Closed);
    }

    /// The Parse of the placeholder for a prepared DEALLOCATE was sent.
    pub(crate) fn deallocated(&mut self) {
        self.due.push_back(PendingResponse::Deallocated);
    }

    /// A Close of one of the router's statements was sent.
    pub(crate) fn evicted(&mut self, id: StatementId) {
        self.due.push_back(PendingResponse::Evicted(id));
    }

    /// The number of outstanding Parse messages for the unnamed statement.
    pub(crate) fn unnamed(&self) -> usize {
        self.unnamed
    }

    /// The number of the request that is being sent.
    pub(crate) fn request(&self) -> u64 {
        self.request
    }

    /// A no-op Close was sent before a Query. If it gets no response, an error was not caused by the Query.
    pub(crate) fn fence(&mut self) {
        self.due.push_back(PendingResponse::Fence);
    }

    /// Close, Bind and Execute of a marker were sent.
    pub(crate) fn marker(&mut self) {
        self.due.push_back(PendingResponse::Marker);
    }

    /// The router's own Sync was sent. Its cycle is hidden from the client.
    pub(crate) fn hidden_sync(&mut self) {
        self.due.push_back(PendingResponse::HiddenSync);
        self.request += 1;
    }

    /// A Query of the router's own was sent while no request of the client was in progress.
    pub(crate) fn prelude(&mut self) {
        self.due.retain(|due| *due != PendingResponse::CopyEnd);
        self.due.push_back(PendingResponse::Prelude);
        self.request += 1;
    }

    /// Whether the server is currently responding to a prelude, the router's own Query.
    pub(crate) fn is_prelude(&self) -> bool {
        self.due.front() == Some(&PendingResponse::Prelude)
    }

    /// Whether the incoming messages respond to a marker.
    pub(crate) fn is_marking(&self) -> bool {
        self.marking
    }

    /// The CommandComplete of a marker has arrived.
    pub(crate) fn marked(&mut self) {
        self.marking = false;
    }

    /// Whether the server is processing one of the router's own cycles.
    pub(crate) fn is_hidden(&self) -> bool {
        let ends = |due: &&PendingResponse| {
            matches!(
                due,
                PendingResponse::Sync | PendingResponse::Query | PendingResponse::HiddenSync
            )
        };
        self.due.iter().find(ends) == Some(&PendingResponse::HiddenSync)
    }

    pub(crate) fn query(&mut self) {
        self.due.push_back(PendingResponse::Query);
        self.cycles += 1;
        self.request += 1;
    }

    pub(crate) fn sync(&mut self) {
        self.request += 1;
        if !self.copying {
            self.due.push_back(PendingResponse::Sync);
            self.cycles += 1;
        }
    }

    /// CopyDone or CopyFail was sent. Returns whether a Sync must follow, because Execute started the COPY.
    pub(crate) fn copy_end(&mut self) -> bool {
        if self.copying {
            self.copying = false;
            return self.cycles == 0;
        }
        self.due.push_back(PendingResponse::CopyEnd);
        false
    }

    /// Whether no response is outstanding, and the server waits for no data.
    pub(crate) fn is_settled(&self) -> bool {
        self.cycles == 0 && !self.copying
    }

    /// Whether the server has reported an error and skips all messages up to the next Sync.
    pub(crate) fn is_skipping(&self) -> bool {
        self.skipping
    }

    /// Whether the server will send no further response to the messages so far. No cycle of the client may be open.
    pub(crate) fn is_drained(&self) -> bool {
        let is_skipped = self.skipping && !self.is_hidden();
        is_skipped || !self.marking && self.due.iter().all(|due| *due == PendingResponse::CopyEnd)
    }

    /// Whether the server may be running a request of the client or a hidden statement.
    pub(crate) fn is_running(&self) -> bool {
        self.cycles > 0 || !self.is_drained()
    }

    /// Whether the server waits for the client's data.
    pub(crate) fn is_copying(&self) -> bool {
        self.copying
    }

    /// The number of outstanding ReadyForQuery messages.
    pub(crate) fn cycles(&self) -> usize {
        self.cycles
    }

    /// Like [`cycles`](Self::cycles), including those of the router's own requests.
    pub(crate) fn readies(&self) -> usize {
        let is_own = |due: &&PendingResponse| {
            matches!(due, PendingResponse::HiddenSync | PendingResponse::Prelude)
        };
        self.cycles + self.due.iter().filter(is_own).count()
    }

    /// Whether the running statement was sent as a Query.
    pub(crate) fn is_simple(&self) -> bool {
        let ends = |due: &&PendingResponse| {
            matches!(
                due,
                PendingResponse::Sync
                    | PendingResponse::Query
                    | PendingResponse::HiddenSync
                    | PendingResponse::Fence
            )
        };
        self.due.iter().find(ends) == Some(&PendingResponse::Query)
    }

    /// A ParseComplete or CloseComplete has arrived.
    pub(crate) fn completed(&mut self) -> Completion {
        let done = |verdict| Completion { verdict, is_name: false, statement: None };
        // The server ignores the end of a COPY that has failed.
        while self.due.front() == Some(&PendingResponse::CopyEnd) {
            self.due.pop_front();
        }
        let Some(&due) = self.due.front() else { return done(Verdict::Pass) };
        let done = match due {
            PendingResponse::Parse(id) => {
                Completion { is_name: true, statement: Some((id, true)), ..done(Verdict::Pass) }
            }
            PendingResponse::Named | PendingResponse::Closed => {
                Completion { is_name: true, ..done(Verdict::Pass) }
            }
            PendingResponse::Unnamed | PendingResponse::Plain | PendingResponse::Taken => {
                done(Verdict::Pass)
            }
            PendingResponse::Injected(id) => {
                Completion { statement: id.map(|id| (id, true)), ..done(Verdict::Swallow) }
            }
            PendingResponse::Evicted(id) => {
                Completion { statement: Some((id, false)), ..done(Verdict::Swallow) }
            }
            PendingResponse::Deallocated => Completion { is_name: true, ..done(Verdict::Swallow) },
            PendingResponse::Answer | PendingResponse::Fence => done(Verdict::Swallow),
            PendingResponse::Marker => {
                self.marking = true;
                done(Verdict::Swallow)
            }
            // An unexpected response is forwarded unchanged.
            PendingResponse::CopyEnd
            | PendingResponse::Description(_)
            | PendingResponse::Sync
            | PendingResponse::Query
            | PendingResponse::HiddenSync
            | PendingResponse::Prelude => {
                return done(Verdict::Pass);
            }
        };
        self.due.pop_front();
        self.unnamed -=
            usize::from(matches!(due, PendingResponse::Unnamed | PendingResponse::Injected(None)));
        done
    }

    /// An ErrorResponse has arrived.
    pub(crate) fn failed(&mut self) {
        (self.copying, self.marking) = (false, false);
        self.skipping = !self.is_simple();
    }

    /// CopyInResponse or CopyBothResponse has arrived. The server ignores the Syncs that were sent before the data.
    pub(crate) fn copy_begins(&mut self) {
        let mut kept = VecDeque::with_capacity(self.due.len());
        let mut ended = false;
        for due in self.due.drain(..) {
            match due {
                PendingResponse::CopyEnd if !ended => ended = true,
                PendingResponse::Sync if !ended => self.cycles -= 1,
                PendingResponse::Parse(_)
                | PendingResponse::Unnamed
                | PendingResponse::Injected(_)
                | PendingResponse::Description(_)
                | PendingResponse::Answer
                | PendingResponse::Named
                | PendingResponse::Plain
                | PendingResponse::Taken
                | PendingResponse::Closed
                | PendingResponse::Deallocated
                | PendingResponse::Evicted(_)
                | PendingResponse::Fence
                | PendingResponse::Marker
                | PendingResponse::HiddenSync
                | PendingResponse::Prelude
                | PendingResponse::CopyEnd
                | PendingResponse::Sync
                | PendingResponse::Query => kept.push_back(due),
            }
        }
        self.due = kept;
        self.copying = !ended;
    }

    /// ReadyForQuery has arrived. Passes the skipped messages to `lost` in order, and returns whether the client waits
    /// for it.
    pub(crate) fn ready(&mut self, mut lost: impl FnMut(SkippedMessage)) -> bool {
        self.marking = false;
        let skipping = std::mem::take(&mut self.skipping);
        // After an error in an extended cycle a Query is skipped like everything else, up to the Sync.
        let wants_sync = skipping && self.due.contains(&PendingResponse::Sync);
        while let Some(due) = self.due.pop_front() {
            match due {
                PendingResponse::HiddenSync | PendingResponse::Prelude => return false,
                PendingResponse::Sync => {
                    self.cycles -= 1;
                    return true;
                }
                PendingResponse::Query => {
                    self.cycles -= 1;
                    if !wants_sync {
                        return true;
                    }
                }
                PendingResponse::Parse(id) => {
                    lost(SkippedMessage::Name);
                    lost(SkippedMessage::Statement(id));
                }
                PendingResponse::Named | PendingResponse::Closed | PendingResponse::Deallocated => {
                    lost(SkippedMessage::Name)
                }
                PendingResponse::Taken => lost(SkippedMessage::Taken),
                PendingResponse::Unnamed | PendingResponse::Injected(None) => {
                    self.unnamed -= 1;
                    lost(SkippedMessage::Unnamed { by_client: due == PendingResponse::Unnamed });
                }
                PendingResponse::Injected(Some(id)) | PendingResponse::Evicted(id) => {
                    lost(SkippedMessage::Statement(id))
                }
                PendingResponse::Answer | PendingResponse::Plain | PendingResponse::Fence => {}
                PendingResponse::Marker
                | PendingResponse::CopyEnd
                | PendingResponse::Description(_) => {}
            }
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lost(expected: &mut PendingResponses) -> Vec<StatementId> {
        let mut lost = Vec::new();
        expected.ready(|one| {
            if let SkippedMessage::Statement(id) = one {
                lost.push(id);
            }
        });
        lost
    }

    #[test]
    fn responses_to_injected_messages_are_not_forwarded() {
        let mut expected = PendingResponses::default();
        expected.names_statement();
        expected.injected(Some(7));
        expected.parse(8);
        expected.evicted(5);
        expected.plain();
        expected.sync();
        let verdicts = std::array::from_fn(|_| expected.completed().verdict);
        assert_eq!(
            verdicts,
            [
                Verdict::Pass,
                Verdict::Swallow,
                Verdict::Pass,
                Verdict::Swallow,
                Verdict::Pass,
                Verdict::Pass
            ]
        );
        assert_eq!((lost(&mut expected), expected.cycles()), (vec![], 0));
    }

    #[test]
    fn an_error_skips_to_the_next_sync() {
        let mut expected = PendingResponses::default();
        expected.injected(Some(1));
        expected.parse(2);
        assert_eq!(expected.completed().verdict, Verdict::Swallow);
        expected.failed();
        expected.query();
        expected.sync();
        expected.parse(3);
        expected.sync();
        assert_eq!(lost(&mut expected), [2]);
        assert_eq!(expected.cycles(), 1);
        assert_eq!(expected.completed().verdict, Verdict::Pass);
        assert_eq!((lost(&mut expected), expected.cycles()), (vec![], 0));
    }

    #[test]
    fn a_query_after_an_error_is_skipped_until_sync() {
        for fails_before in [true, false] {
            // Bind and Execute, a Query, a Sync, all sent together.
            let mut expected = PendingResponses::default();
            expected.fence();
            expected.query();
            expected.sync();
            if !fails_before {
                assert_eq!(expected.completed().verdict, Verdict::Swallow);
            }
            expected.failed();
            expected.ready(|_| unreachable!());
            assert_eq!(expected.cycles(), usize::from(!fails_before));
        }
    }

    #[test]
    fn an_error_in_a_simple_query_does_not_affect_later_messages() {
        let mut expected = PendingResponses::default();
        expected.query();
        expected.sync();
        expected.failed();
        assert_eq!((lost(&mut expected), expected.cycles()), (vec![], 1));
    }

    #[test]
    fn a_marker_and_its_responses_are_hidden() {
        let mut expected = PendingResponses::default();
        expected.injected(Some(1));
        expected.marker();
        expected.hidden_sync();
        expected.query();
        assert_eq!(
            (expected.cycles(), expected.is_hidden(), expected.is_marking()),
            (1, true, false)
        );
        assert_eq!(expected.completed().verdict, Verdict::Swallow);
        assert!(!expected.is_marking());
        assert_eq!(expected.completed().verdict, Verdict::Swallow);
        assert!(expected.is_marking());
        expected.marked();
        assert!(!expected.ready(|_| unreachable!()));
        assert!(!expected.is_hidden() && expected.is_simple());
        assert!(expected.ready(|_| unreachable!()));
        // A failing marker ends with its own Sync, even if its statement was still to be prepared.
        expected.injected(Some(1));
        expected.marker();
        expected.hidden_sync();
        expected.query();
        expected.failed();
        let mut lost = Vec::new();
        assert!(!expected.ready(|one| lost.push(one)));
        assert_eq!((lost, expected.cycles()), (vec![SkippedMessage::Statement(1)], 1));
        assert!(expected.ready(|_| unreachable!()));
        // In a batch, it is skipped with everything else after an error.
        expected.parse_unnamed();
        expected.marker();
        expected.sync();
        expected.failed();
        assert!(expected.ready(|one| assert_eq!(one, SkippedMessage::Unnamed { by_client: true })));
        assert_eq!((expected.cycles(), expected.is_marking()), (0, false));
    }

    #[test]
    fn syncs_during_copy_get_no_response() {
        // As libpq does: Execute, Sync, then the data, CopyDone, Sync.
        let mut expected = PendingResponses::default();
        expected.sync();
        expected.copy_begins();
        expected.sync();
        assert_eq!((expected.cycles(), expected.is_settled()), (0, false));
        assert!(expected.copy_end());
        expected.sync();
        assert_eq!((lost(&mut expected), expected.cycles()), (vec![], 0));
        // All messages are sent together.
        expected.sync();
        assert!(!expected.copy_end());
        expected.sync();
        expected.copy_begins();
        assert_eq!(expected.cycles(), 1);
        assert_eq!((lost(&mut expected), expected.cycles()), (vec![], 0));
        // A COPY by Query, with the next Query pipelined after it.
        expected.query();
        assert!(!expected.copy_end());
        expected.query();
        expected.copy_begins();
        assert_eq!(expected.cycles(), 2);
    }
}
