//! Decides what happens to a client's message, given the state of its session.

use synapsedb_pg::sql::traits::Flags;

use super::message::Message;
use crate::metrics::EndedBy;
use crate::servers::connection::Connection;
use crate::session::client::ClientStream;
use crate::session::commit::CommitState;
use crate::session::commit::endpoint_marker::MarkerPlan;
use crate::session::commit::wrapper::Resubmission;
use crate::session::completion::Completion;
use crate::session::context::SessionContext;
use crate::session::modules::Mode;
use crate::session::moves::MoveState;
use crate::session::pooling::sequence_values::SequenceValues;
use crate::session::routing::Routing;
use crate::session::settings::ClientSettings;
use crate::session::shards::ShardState;
use crate::session::split::SplitRouting;
use crate::session::statements::SessionStatements;
use crate::session::stop_reason::StopReason;
use crate::wire::messages::{Failure, split_text, violation};

/// What happens to a message. [`Planner::inserted`] precedes it in every case.
#[must_use]
pub(crate) enum Plan {
    /// The message passes unchanged.
    Forward,
    /// The inserted bytes replace the header and this many bytes of the body.
    Replace(usize),
    /// A Query runs after its markers, with another text if there is one. Without a `marker`, it is a COMMIT that gets
    /// the outcome marker.
    Query { text: Option<Vec<u8>>, traits: Flags, marker: Option<MarkerPlan> },
    /// A FunctionCall runs after its markers.
    Call(MarkerPlan),
    /// A Query with this text, or a FunctionCall, runs without its commit, which follows as a separate request.
    Wrap(Vec<u8>, Resubmission),
    /// This statement, which returns the router's response, replaces a Query.
    Answer(String),
    /// This statement, which raises an error, replaces a Query or a FunctionCall.
    Refuse(String),
    /// The server does not receive the message.
    Skip,
    /// The message is planned again when more input has arrived, or when the router's own request has its response.
    AwaitInput,
    /// The message is planned again when all earlier requests have their responses.
    Wait,
    /// Relaying stops, so that the session can move to another node, wait for one, or end.
    Stop(StopReason),
}

/// A message, and the state of its session. Planning records the responses and the state that the message will cause.
pub(crate) struct Planner<'a, 'b> {
    pub(crate) message: Message<'a>,
    /// The router's own messages that precede it.
    pub(crate) inserted: Vec<u8>,
    /// The work that the session must do during a [`Plan::Wait`].
    pub(crate) stop: Option<StopReason>,
    pub(crate) mode: &'static dyn Mode,
    pub(crate) context: &'b SessionContext,
    pub(crate) server: &'b mut Connection,
    pub(crate) client: &'b mut ClientStream,
    pub(crate) settings: &'b mut ClientSettings,
    pub(crate) statements: &'b mut SessionStatements,
    pub(crate) routing: &'b mut Routing,
    pub(crate) split: &'b mut SplitRouting,
    pub(crate) moves: &'b mut MoveState,
    pub(crate) commit: &'b mut CommitState,
    pub(crate) completion: &'b mut Completion,
    // The state of the modules.
    pub(crate) sequences: &'b mut SequenceValues,
    pub(crate) shards: &'b mut ShardState,
}

impl Planner<'_, '_> {
    /// Plans the current message.
    ///
    /// # Errors
    /// The client has violated the protocol, or its session cannot continue for another reason.
    pub(super) fn plan(&mut self) -> Result<Plan, Failure> {
        if let Some(plan) = self.precondition() {
            return Ok(plan);
        }
        Ok(match self.message.tag {
            b'Q' => self.query(),
            b'F' => self.function_call(),
            b'P' => self.parse()?,
            b'B' => self.bind()?,
            b'D' | b'C' => self.describe_or_close()?,
            b'E' => self.execute(),
            b'H' => {
                self.client.inbox.set_batch_open(true);
                Plan::Forward
            }
            b'S' => self.sync(),
            b'd' => Plan::Forward,
            b'c' | b'f' => {
                self.commit.marking.copy_ended();
                if self.server.expected.copy_end() {
                    self.client.inbox.set_batch_open(true);
                }
                Plan::Forward
            }
            b'X' => Plan::Stop(StopReason::ClientLost(EndedBy::Client)),
            other => return Err(violation(format!("invalid frontend message type {other}"))),
        })
    }

    /// The plan for a message that cannot run on this connection yet, or not at all.
    fn precondition(&mut self) -> Option<Plan> {
        // Only the data of its COPY may come between a wrapped request and the end of the wrapper.
        let is_data = matches!(self.message.tag, b'd' | b'c' | b'f');
        if self.commit.wrapper.is_active() && !is_data && self.is_busy() {
            return Some(Plan::Wait);
        }
        self.consult(|module, planner| module.admit(planner))
            // The remaining decisions depend on the statement's effects.
            .or_else(|| self.find_effects())
            // The node is chosen by a module, an imported snapshot, a replication slot or an advisory lock.
            .or_else(|| self.consult(|module, planner| module.place(planner)))
            .or_else(|| self.follow_batch_snapshot())
            .or_else(|| self.follow_batch_slots())
            .or_else(|| self.route_message())
            // That node needs the database, and whatever the modules provide.
            .or_else(|| self.wait_for_database())
            .or_else(|| self.consult(|module, planner| module.provide(planner)))
            // Hidden statements come last, because the message must follow them at once.
            .or_else(|| self.precede_message())
    }

    fn execute(&mut self) -> Plan {
        if !self.message.has_head() {
            return Plan::AwaitInput;
        }
        let head = self.message.head();
        if !self.mark_execute(split_text(head).map_or(head, |(portal, _)| portal)) {
            return Plan::Wait;
        }
        self.client.inbox.set_batch_open(true);
        Plan::Forward
    }

    fn sync(&mut self) -> Plan {
        if !self.mark_sync() {
            return Plan::Wait;
        }
        self.client.inbox.set_batch_open(false);
        self.server.expected.sync();
        Plan::Forward
    }

    /// Whether earlier requests are in progress.
    pub(crate) fn is_busy(&self) -> bool {
        self.server.expected.cycles() > 0 && !self.server.expected.is_copying()
    }
}
