//! Plans each message in a chunk of client input, and carries out the plans.

use super::message::Message;
use super::plan::{Plan, Planner};
use crate::session::commit::endpoint_marker::MarkerPlan;
use crate::session::stop_reason::StopReason;
use crate::wire::messages::{Failure, HEADER_BYTES, put_message};
use crate::wire::splice::Splice;

/// The result of processing client input.
pub(crate) struct Output<'a> {
    /// The bytes for the server.
    pub(crate) onward: &'a [u8],
    /// The number of bytes consumed.
    pub(crate) used: usize,
    pub(crate) stop: Option<StopReason>,
}

/// Processes a chunk, which may begin or end in the middle of a message. `out` must be empty.
///
/// # Errors
/// The session must end.
pub(crate) fn forward<'a>(
    planner: Planner<'a, '_>,
    data: &'a [u8],
    out: &'a mut Vec<u8>,
) -> Result<Output<'a>, Failure> {
    let mut executor = Executor { planner, splice: Splice::new(data, out), at: 0 };
    while executor.at < data.len() && executor.advance(&data[executor.at..])? {}
    let Executor { planner, splice, at } = executor;
    Ok(Output { onward: splice.finish(at), used: at, stop: planner.stop })
}

struct Executor<'a, 'b> {
    planner: Planner<'a, 'b>,
    splice: Splice<'a>,
    /// The offset of the unprocessed input.
    at: usize,
}

impl<'a> Executor<'a, '_> {
    /// Processes the next message, or the rest of the previous one. Returns false if that must wait.
    fn advance(&mut self, input: &'a [u8]) -> Result<bool, Failure> {
        let planner = &mut self.planner;
        let passed = planner.client.inbox.pass(input.len());
        if passed > 0 {
            if planner.commit.scope.drops_chunk(planner.client.inbox.is_passing()) {
                self.splice.drop(self.at, self.at + passed);
            }
            self.at += passed;
            return Ok(true);
        }
        if planner.client.holds_back(planner.commit, planner.server) {
            return Ok(false);
        }
        let Some(message) = Message::first(input)? else { return Ok(false) };
        planner.message = message;
        if planner.commit.scope.skips(message.tag) {
            self.skip();
        } else {
            let before = planner.before_message();
            let plan = planner.plan()?;
            let is_done = self.execute(plan);
            if is_done {
                self.planner.note_forwarded(before);
            }
            self.insert();
            if !is_done {
                return Ok(false);
            }
        }
        self.planner.message_done();
        Ok(true)
    }

    /// Returns false if the message remains in the input.
    fn execute(&mut self, plan: Plan) -> bool {
        let planner = &mut self.planner;
        match plan {
            Plan::Forward => self.pass(0),
            Plan::Replace(bytes) => self.pass(HEADER_BYTES + bytes),
            Plan::Query { text, traits, marker } => {
                planner.mark_query(traits, marker);
                planner.count_query();
                self.send_query(text.as_deref());
            }
            Plan::Call(marker) => {
                planner.precede_query(marker, false);
                self.send_call();
            }
            Plan::Wrap(text, resubmission) => {
                planner.begin_resubmitted(resubmission);
                if planner.message.tag == b'F' {
                    self.send_call();
                } else {
                    planner.count_query();
                    self.send_query(Some(&text));
                }
            }
            Plan::Answer(sql) => self.send_query(Some(sql.as_bytes())),
            Plan::Refuse(sql) => {
                planner.precede_query(MarkerPlan::Nothing, false);
                planner.commit.requests.query();
                self.send_query(Some(sql.as_bytes()));
            }
            Plan::Skip => self.skip(),
            Plan::AwaitInput => return false,
            Plan::Wait => {
                planner.client.pacing.pause();
                return false;
            }
            Plan::Stop(reason) => {
                planner.stop = Some(reason);
                return false;
            }
        }
        true
    }

    /// Forwards the current Query, or sends one with another text instead of the current message.
    fn send_query(&mut self, text: Option<&[u8]>) {
        self.planner.note_query_sent();
        let Some(text) = text else { return self.pass(0) };
        put_message(&mut self.planner.inserted, b'Q', &[text, b"\0"]);
        self.skip();
    }

    fn send_call(&mut self) {
        self.planner.note_function_call();
        self.pass(0);
    }

    /// Forwards the part of the current message that has arrived, except its first `dropped` bytes.
    fn pass(&mut self, dropped: usize) {
        self.insert();
        if dropped > 0 {
            self.splice.drop(self.at, self.at + dropped);
        }
        let message = self.planner.message;
        self.at += HEADER_BYTES + message.received().len();
        self.planner.client.inbox.set_passing(message.length - message.received().len());
    }

    /// Drops the current message, including the part that has not arrived.
    fn skip(&mut self) {
        self.pass(HEADER_BYTES + self.planner.message.received().len());
        self.planner.commit.scope.drop_rest(self.planner.client.inbox.is_passing());
    }

    fn insert(&mut self) {
        if !self.planner.inserted.is_empty() {
            self.splice.output_at(self.at).append(&mut self.planner.inserted);
        }
    }
}
