//! Forwards a server's messages to the client, hides the responses to the router's own messages, and tracks the session
//! state.

use bytes::{BufMut as _, Bytes};
use synapsedb_pg::sql::traits::Flags;
use synapsedb_pg::wire::backend;

use super::commit_warnings::CommitWarnings;
use super::{Session, commit_scope, unknown_gid};
use crate::servers::connection::Connection;
use crate::servers::pending_responses::{SkippedMessage, Verdict};
use crate::servers::trailing_call::TrailingCall;
use crate::wire::messages::{self, HEADER_BYTES};
use crate::wire::splice::Splice;

/// Longer messages of the kinds that are looked at pass unseen.
const LOOKED_AT_BYTES_MAX: usize = 64 * 1024;

/// The result of processing server input.
pub(super) struct Output<'a> {
    /// What goes to the client.
    pub(super) onward: &'a [u8],
    /// How many bytes were used up; the rest is the beginning of a message.
    pub(super) used: usize,
}

/// A server has sent a message whose length field is too small.
#[derive(Debug, thiserror::Error)]
#[error("invalid message length {0}")]
pub(super) struct InvalidLength(usize);

/// Looks at `data`, the server's bytes from a place where a message begins or goes on.
///
/// # Errors
/// The server breaks the protocol.
pub(super) fn take<'a>(
    session: &mut Session,
    server: &mut Connection,
    data: &'a [u8],
    out: &'a mut Vec<u8>,
) -> Result<Output<'a>, InvalidLength> {
    let mut splice = Splice::new(data, out);
    let mut at = 0;
    while at < data.len() {
        let passing = server.passing.min(data.len() - at);
        if passing > 0 {
            if session.warnings.drops(backend::DATA_ROW) {
                splice.drop(at, at + passing);
            }
            server.passing -= passing;
            at += passing;
            continue;
        }
        let Some(&[tag, a, b, c, d]) = data[at..].first_chunk() else { break };
        let length = u32::from_be_bytes([a, b, c, d]) as usize;
        let whole = length + 1;
        if length < 4 {
            return Err(InvalidLength(length));
        }
        if let Some(withheld) = session.wrapper.releases(tag, data.get(at + HEADER_BYTES).copied())
        {
            splice.output_at(at).append(withheld);
        }
        let is_dropped = session.warnings.drops(tag);
        let is_own = server.expected.is_marking()
            || server.expected.is_prelude()
            || session.wrapper.is_ending();
        let is_trailing = server.trailing_call.as_ref().is_some_and(TrailingCall::is_responding);
        if !is_trailing && (whole > LOOKED_AT_BYTES_MAX || !is_looked_at(tag) && !is_own) {
            let here = whole.min(data.len() - at);
            if is_dropped {
                splice.drop(at, at + here);
            } else if tag == backend::ERROR_RESPONSE {
                session.wrapper.fail();
            }
            at += here;
            server.passing = whole - here;
            continue;
        }
        let Some(message) = data.get(at..at + whole) else { break };
        if tag == backend::NOTICE_RESPONSE
            && session.awaits_confirmation(server, &message[HEADER_BYTES..])
        {
            break;
        }
        let fate = look(session, server, tag, &message[HEADER_BYTES..]);
        match (if is_dropped { Action::Drop } else { fate }, session.wrapper.withholds(tag)) {
            (Action::Pass, None) => {}
            (Action::Drop, _) => splice.drop(at, at + whole),
            (Action::Pass, Some(withheld)) => {
                splice.drop(at, at + whole);
                withheld.put_slice(message);
            }
            (Action::Replace(other), withheld) => {
                splice.drop(at, at + whole);
                withheld.unwrap_or(splice.output()).put_slice(&other);
            }
        }
        at += whole;
    }
    Ok(Output { onward: splice.finish(at), used: at })
}

/// Sends the client whole messages as if the server had sent them.
pub(super) fn inject(session: &mut Session, server: &mut Connection, messages: &[u8]) {
    let mut out = Vec::new();
    if let Ok(taken) = take(session, server, messages, &mut out) {
        session.unsent.extend_from_slice(taken.onward);
        if session.warnings.abandon_confirmation() {
            inject(session, server, &messages[taken.used..]);
        }
    }
}

/// The messages whose content matters here; all others pass by their length.
fn is_looked_at(tag: u8) -> bool {
    matches!(
        tag,
        backend::READY_FOR_QUERY
            | backend::COMMAND_COMPLETE
            | backend::PARSE_COMPLETE
            | backend::CLOSE_COMPLETE
            | backend::ERROR_RESPONSE
            | backend::NOTICE_RESPONSE
            | backend::PARAMETER_STATUS
            | backend::NOTIFICATION_RESPONSE
            | backend::COPY_IN_RESPONSE
            | backend::COPY_BOTH_RESPONSE
    )
}

/// What to do with a server message.
pub(super) enum Action {
    Pass,
    Drop,
    Replace(Bytes),
}

fn look(session: &mut Session, server: &mut Connection, tag: u8, body: &[u8]) -> Action {
    if answers_trailing_call(session, server, tag, body)
        || tag == backend::NOTICE_RESPONSE && session.warnings.take_confirmed()
        || server.expected.is_prelude() && answers_prelude(server, tag, body)
        || answers_marker(session, server, tag, body)
    {
        return Action::Drop;
    }
    match tag {
        backend::READY_FOR_QUERY => ready(session, server, body.first().copied().unwrap_or(b'I')),
        backend::NOTICE_RESPONSE => notice(session, body),
        backend::COMMAND_COMPLETE => completed(session, server, body),
        backend::PARSE_COMPLETE | backend::CLOSE_COMPLETE => {
            let done = server.expected.completed();
            if done.is_name {
                session.prepared.done();
            }
            if let Some((id, is_there)) = done.statement {
                server.prepared.answered(id, is_there);
            }
            match done.verdict {
                Verdict::Pass => Action::Pass,
                Verdict::Swallow => Action::Drop,
            }
        }
        backend::ERROR_RESPONSE => {
            session.wrapper.fail();
            let was_copying = server.expected.is_copying();
            let fate = failed(session, server, body);
            session.preamble.failed(server);
            session.maintenance.failed();
            session.sequences.note_error(body);
            session.databases.failed();
            // By Execute: the server passes over all that precedes a Sync, and has ignored those in front of the data.
            if was_copying && server.expected.cycles() == 0 {
                session.inbox.set_batch_open(true);
            }
            session.may_go_on(server);
            let Action::Pass = fate else { return fate };
            let replacement =
                unknown_gid::error_for(body, &session.worker.routes.cluster.state.borrow());
            replacement.map_or(Action::Pass, Action::Replace)
        }
        backend::PARAMETER_STATUS => {
            backend::parameter_status(body).map_or(Action::Pass, |(name, value)| {
                server.reported =
                    session.worker.servers.settings.with(&server.reported, name, value);
                session.reported.update(&session.worker, &session.baseline, server, name, value)
            })
        }
        // A client that listens keeps its connection; to all others it is the leftover of somebody else's.
        backend::NOTIFICATION_RESPONSE if !may_listen(session) => Action::Drop,
        backend::NOTIFICATION_RESPONSE if session.is_delivered_elsewhere(body) => Action::Drop,
        backend::NOTIFICATION_RESPONSE => own_notification(session, server, body),
        backend::COPY_IN_RESPONSE | backend::COPY_BOTH_RESPONSE => {
            server.expected.copy_begins();
            session.may_go_on(server);
            Action::Pass
        }
        _ => Action::Pass,
    }
}

fn notice(session: &mut Session, body: &[u8]) -> Action {
    if messages::error_field(body, b'C') == Some(super::shards::NEEDS_VOTES) {
        session.scope.is_suspect = true;
        return Action::Drop;
    }
    match session.warnings.error_for(body) {
        Some(error) => {
            session.wrapper.fail();
            Action::Replace(error)
        }
        None if session.warnings.is_unwanted(body) => Action::Drop,
        None => Action::Pass,
    }
}

fn ready(session: &mut Session, server: &mut Connection, status: u8) -> Action {
    let is_hidden = server.expected.is_hidden();
    let resubmits = !is_hidden && session.wrapper.resubmits_after(status);
    if !is_hidden && !resubmits && session.wrapper.continues_after(status) {
        return Action::Drop;
    }
    server.status = status;
    let mut lost = Vec::new();
    let clients = server.expected.ready(|one| lost.push(one));
    if !lost.is_empty() {
        skipped(session, server, &lost);
    }
    if !clients || resubmits {
        return Action::Drop;
    }
    session.warnings = CommitWarnings::default();
    if session.pacing.must_rerun() {
        session.forget_parsed();
    }
    session.cycle_ended(server);
    if session.pacing.must_rerun() {
        return Action::Drop;
    }
    // What the client is told instead follows.
    let kept = session.leaves_open(server) || session.keeps_back_ready(server);
    let is_withheld = session.withholds_for_ddl(server) || kept;
    if session.withholds_for_flow(server, is_withheld) { Action::Drop } else { Action::Pass }
}

/// Whether a message belongs to the response to the trailing call.
fn answers_trailing_call(
    session: &mut Session,
    server: &mut Connection,
    tag: u8,
    body: &[u8],
) -> bool {
    if !server.trailing_call.as_mut().is_some_and(|call| call.takes(tag, body)) {
        return false;
    }
    if tag == backend::ERROR_RESPONSE {
        server.note_last_words(body);
    } else if tag == backend::READY_FOR_QUERY {
        let result = server.trailing_call.take().and_then(|call| call.result);
        session.trailing_call_ended(server, result.as_deref());
    }
    true
}

/// Whether a message belongs to the hidden response to the router's own Query.
fn answers_prelude(server: &mut Connection, tag: u8, body: &[u8]) -> bool {
    match tag {
        backend::READY_FOR_QUERY => !server.expected.ready(|_| {}),
        // The client must see an error that ends its session or aborts its transaction.
        backend::ERROR_RESPONSE => {
            server.status == b'I' && messages::error_field(body, b'V') == Some("ERROR")
        }
        backend::PARAMETER_STATUS | backend::NOTIFICATION_RESPONSE => false,
        _ => true,
    }
}

/// Whether a message is part of the answer to a marker, or to the end of a wrapper; others may come in between.
fn answers_marker(session: &mut Session, server: &mut Connection, tag: u8, body: &[u8]) -> bool {
    if !server.expected.is_marking() && !session.wrapper.is_ending() {
        return false;
    }
    match tag {
        backend::COMMAND_COMPLETE => {
            server.expected.marked();
            true
        }
        backend::DATA_ROW if session.maintenance.takes_row(body) => true,
        backend::DATA_ROW if session.scope.is_probing() => {
            session.scope.note_row(body);
            true
        }
        backend::DATA_ROW => {
            session.warnings.note_marker(body);
            true
        }
        backend::BIND_COMPLETE | backend::ROW_DESCRIPTION => true,
        _ => false,
    }
}

/// A client knows its own notifications by its process id, which is not the server's.
fn own_notification(session: &Session, server: &Connection, body: &[u8]) -> Action {
    let pid = body.first_chunk::<4>();
    if session.baseline.dedicated.is_some() || pid != server.cancel.data.first_chunk() {
        return Action::Pass;
    }
    let mut own = session.entry.client.pid.to_be_bytes().to_vec();
    own.extend_from_slice(&body[4..]);
    let mut message = Vec::new();
    messages::put_message(&mut message, backend::NOTIFICATION_RESPONSE, &[&own]);
    Action::Replace(message.into())
}

fn completed(session: &mut Session, server: &mut Connection, body: &[u8]) -> Action {
    if std::mem::take(&mut session.hides_next_tag) {
        return Action::Drop;
    }
    session.requests.complete();
    session.note_completion(body);
    session.note_ddl(body);
    session.flow.note_completion(body);
    if matches!(body, b"DISCARD ALL\0" | b"DISCARD SEQUENCES\0") {
        session.sequences.saved.clear();
        server.residue = None;
    }
    session.warnings.statement_ended();
    match body {
        b"DISCARD ALL\0" | b"DEALLOCATE ALL\0" => all_dropped(session, server),
        b"DEALLOCATE\0" => session.prepared.deallocated(),
        _ => {}
    }
    Action::Pass
}

fn failed(session: &mut Session, server: &mut Connection, body: &[u8]) -> Action {
    let severity = messages::error_field(body, b'V').unwrap_or_default();
    if matches!(severity, "FATAL" | "PANIC") && !session.keeps_server() {
        // The server ends its session, not ours: what the client is told depends on what it had under way.
        let mut message = Vec::new();
        messages::put_message(&mut message, backend::ERROR_RESPONSE, &[body]);
        server.fatal = Some(message.into());
        return Action::Drop;
    }
    // "cached plan must not change result type": who prepares the text again gets a new plan.
    let is_stale = messages::error_field(body, b'C') == Some("0A000")
        && messages::error_field(body, b'R') == Some("RevalidateCachedQuery");
    if is_stale {
        session.prepared.invalidate_used_plans();
    }
    if is_stale && session.prepares_again(server) || session.takes_back(server, body) {
        server.expected.failed();
        return Action::Drop;
    }
    let hidden = server.expected.is_hidden();
    server.expected.failed();
    let is_own = hidden || session.wrapper.is_ending();
    if is_own && messages::error_field(body, b'C') == Some("25P02") {
        // The transaction had failed before: its COMMIT will say so.
        return Action::Drop;
    }
    // A COMMIT in front of which a marker fails is answered with that error, not with a ROLLBACK behind it.
    session.hides_next_tag = hidden && !session.wrapper.is_ending();
    if let Some(error) =
        deadlock(session, server, body).or_else(|| commit_scope::explain(session, server, body))
    {
        return Action::Replace(error);
    }
    match session.prepared.with_client_names(body) {
        Some(body) => {
            let mut message = Vec::new();
            messages::put_message(&mut message, backend::ERROR_RESPONSE, &[&body]);
            Action::Replace(message.into())
        }
        None => Action::Pass,
    }
}

/// The error that replaces a cancellation by the deadlock detector.
fn deadlock(session: &Session, server: &Connection, body: &[u8]) -> Option<Bytes> {
    messages::error_field(body, b'C').filter(|sqlstate| *sqlstate == "57014")?;
    let victims = &session.worker.servers.workers.deadlock_victims;
    let detail = victims.take(server.node(), server.cancel.pid())?;
    Some(messages::error("40P01", "deadlock detected", Some(&detail), None))
}

/// Reverts the bookkeeping for messages that the server has skipped after an error.
fn skipped(session: &mut Session, server: &mut Connection, lost: &[SkippedMessage]) {
    session.prepared.skipped(lost.iter().filter(|lost| **lost == SkippedMessage::Name).count());
    for lost in lost {
        match lost {
            SkippedMessage::Statement(id) => server.prepared.skipped(*id),
            SkippedMessage::Taken => session.prepared.refused(),
            SkippedMessage::Unnamed { by_client } if server.expected.unnamed() == 0 => {
                server.unnamed = None;
                if *by_client {
                    session.unnamed.clear();
                }
            }
            SkippedMessage::Name | SkippedMessage::Unnamed { .. } => {}
        }
    }
}

/// DISCARD ALL or DEALLOCATE ALL has completed.
fn all_dropped(session: &mut Session, server: &mut Connection) {
    session.prepared.clear();
    server.prepared.all_dropped();
    if server.expected.unnamed() == 0 {
        server.unnamed = None;
    }
}

/// Whether the session listens, or has just sent LISTEN.
fn may_listen(session: &Session) -> bool {
    session.keeps_server() || session.traits.has(Flags::MAY_HOLD)
}

/// Forwards the notifications that arrived during a query of the router's own.
pub(super) fn forward_notifications(session: &mut Session, server: &mut Connection) {
    for body in std::mem::take(&mut server.heard) {
        match own_notification(session, server, &body) {
            Action::Replace(message) => session.unsent.extend_from_slice(&message),
            Action::Pass | Action::Drop => {
                let tag = backend::NOTIFICATION_RESPONSE;
                messages::put_message(&mut session.unsent, tag, &[&body]);
            }
        }
    }
}
