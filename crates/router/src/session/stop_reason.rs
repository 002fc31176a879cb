//! The reasons for which relaying between a client and its server stops.

use super::commit::scope::Commit;
use super::completion::databases::DatabaseWait;
use super::moves::MoveAction;
use super::shards::ShardWait;
use crate::metrics::EndedBy;
use crate::servers::session_entry::EndRequest;
use crate::wire::messages::Failure;

/// Why relaying between client and server stops.
pub(crate) enum StopReason {
    /// No request is in progress and no transaction is open.
    Quiet,
    /// A request has left a transaction open in statement pooling mode.
    LeftOpen,
    ServerLost(String),
    ClientLost(EndedBy),
    /// The session must terminate or close its server connection.
    Interrupted(EndRequest),
    /// The request must run again, and the client has received none of its response.
    Rerun,
    /// The next transaction must wait until the node has caught up.
    MustCatchUp,
    /// The connection's server may have restarted with commits that a majority lacks.
    UnconfirmedStart,
    /// The next request may have to run on another node.
    Move(MoveAction),
    /// The next request waits for its shards.
    Placement(ShardWait),
    /// The response to a request waits until other nodes have locked its rows.
    RowLocks,
    /// The next request needs an endpoint bracket that its own connection cannot open.
    NeedsBracket,
    /// The next request waits for the replication of a database to start or to stop.
    Database(DatabaseWait),
    /// The next message ends a write transaction whose commit scope is not `local`.
    GlobalCommit(Commit),
    Violation(Failure),
}
