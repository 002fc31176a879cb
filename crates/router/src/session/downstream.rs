//! What a server says, on its way to the client: answers to the router's own messages are kept back, and the state of
//! the session is followed.

use std::rc::Rc;

use bytes::{BufMut as _, Bytes, BytesMut};
use synapsedb_pg::sql::traits::Flags;
use synapsedb_pg::wire::backend;

use super::Session;
use super::statements::NAME_PREFIX;
use super::unconfirmed::CommitWarnings;
use crate::servers::connection::Connection;
use crate::servers::expected::Verdict;
use crate::servers::settings::Settings;
use crate::wire::messages::{self, HEADER_BYTES};
use crate::wire::splice::Splice;

/// Longer messages of the kinds that are looked at pass unseen.
const LOOKED_AT_BYTES_MAX: usize = 64 * 1024;

/// What became of a server's bytes.
pub(super) struct Taken<'a> {
    /// What goes to the client.
    pub(super) onward: &'a [u8],
    /// How many bytes were used up; the rest is the beginning of a message.
    pub(super) used: usize,
}

/// Looks at `data`, the server's bytes from a place where a message begins or goes on.
///
/// # Errors
/// The server breaks the protocol.
pub(super) fn take<'a>(
    session: &mut Session,
    server: &mut Connection,
    data: &'a [u8],
    out: &'a mut Vec<u8>,
) -> Result<Taken<'a>, String> {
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
            return Err(format!("it sent a message of length {length}"));
        }
        if let Some(withheld) = session.wrapper.releases(tag, data.get(at + HEADER_BYTES).copied())
        {
            splice.output_at(at).append(withheld);
        }
        let is_dropped = session.warnings.drops(tag);
        let is_own = server.expected.is_marking()
            || server.expected.is_prelude()
            || session.wrapper.is_ending();
        if whole > LOOKED_AT_BYTES_MAX || !is_looked_at(tag) && !is_own {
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
        let fate = look(session, server, tag, &message[HEADER_BYTES..]);
        match (if is_dropped { Fate::Drop } else { fate }, session.wrapper.withholds(tag)) {
            (Fate::Pass, None) => {}
            (Fate::Drop, _) => splice.drop(at, at + whole),
            (Fate::Pass, Some(withheld)) => {
                splice.drop(at, at + whole);
                withheld.put_slice(message);
            }
            (Fate::Replace(other), withheld) => {
                splice.drop(at, at + whole);
                withheld.unwrap_or(splice.output()).put_slice(&other);
            }
        }
        at += whole;
    }
    Ok(Taken { onward: splice.finish(at), used: at })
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

enum Fate {
    Pass,
    Drop,
    Replace(Bytes),
}

fn look(session: &mut Session, server: &mut Connection, tag: u8, body: &[u8]) -> Fate {
    if server.expected.is_prelude() && answers_prelude(server, tag, body)
        || answers_marker(session, server, tag, body)
    {
        return Fate::Drop;
    }
    match tag {
        backend::READY_FOR_QUERY => ready(session, server, body.first().copied().unwrap_or(b'I')),
        backend::NOTICE_RESPONSE => match session.warnings.error_for(body) {
            Some(error) => {
                session.wrapper.fail();
                Fate::Replace(error)
            }
            None if session.warnings.is_unwanted(body) => Fate::Drop,
            None => Fate::Pass,
        },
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
                Verdict::Pass => Fate::Pass,
                Verdict::Swallow => Fate::Drop,
            }
        }
        backend::ERROR_RESPONSE => {
            session.wrapper.fail();
            let was_copying = server.expected.is_copying();
            let fate = failed(session, server, body);
            // By Execute: the server passes over all that precedes a Sync, and has ignored those in front of the data.
            if was_copying && server.expected.cycles() == 0 {
                session.inbox.set_batch_open(true);
            }
            session.may_go_on(server);
            fate
        }
        backend::PARAMETER_STATUS => {
            backend::parameter_status(body).map_or(Fate::Pass, |(name, value)| {
                server.reported =
                    session.worker.servers.settings.with(&server.reported, name, value);
                session.hears_of_parameter(server, name, value)
            })
        }
        // A client that listens keeps its connection; to all others it is the leftover of somebody else's.
        backend::NOTIFICATION_RESPONSE if !session.may_listen() => Fate::Drop,
        backend::NOTIFICATION_RESPONSE if session.is_delivered_elsewhere(body) => Fate::Drop,
        backend::NOTIFICATION_RESPONSE => own_notification(session, server, body),
        backend::COPY_IN_RESPONSE | backend::COPY_BOTH_RESPONSE => {
            server.expected.copy_begins();
            session.may_go_on(server);
            Fate::Pass
        }
        _ => Fate::Pass,
    }
}

fn ready(session: &mut Session, server: &mut Connection, status: u8) -> Fate {
    if !server.expected.is_hidden() && session.wrapper.continues_after(status) {
        return Fate::Drop;
    }
    server.status = status;
    let mut lost = Vec::new();
    let clients = server.expected.ready(|one| lost.push(one));
    if !lost.is_empty() {
        session.skipped(server, &lost);
    }
    if !clients {
        return Fate::Drop;
    }
    session.warnings = CommitWarnings::default();
    if session.pacing.is_misjudged {
        session.forget_parsed();
    }
    session.cycle_ended(server);
    if session.pacing.is_misjudged {
        return Fate::Drop;
    }
    // What the client is told instead follows.
    let kept = session.leaves_open(server) || session.keeps_back_ready(server);
    if kept { Fate::Drop } else { Fate::Pass }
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
        backend::DATA_ROW => {
            session.warnings.note_marker(body);
            true
        }
        backend::BIND_COMPLETE | backend::ROW_DESCRIPTION => true,
        _ => false,
    }
}

/// A client knows its own notifications by its process id, which is not the server's.
fn own_notification(session: &Session, server: &Connection, body: &[u8]) -> Fate {
    let pid = body.first_chunk::<4>();
    if session.baseline.dedicated.is_some() || pid != server.cancel.data.first_chunk() {
        return Fate::Pass;
    }
    let mut own = session.entry.client.pid.to_be_bytes().to_vec();
    own.extend_from_slice(&body[4..]);
    let mut message = Vec::new();
    messages::put_message(&mut message, backend::NOTIFICATION_RESPONSE, &[&own]);
    Fate::Replace(message.into())
}

fn completed(session: &mut Session, server: &mut Connection, body: &[u8]) -> Fate {
    if session.swallow_tags > 0 {
        session.swallow_tags -= 1;
        return Fate::Drop;
    }
    session.under_way.complete();
    session.warnings.statement_ended();
    match body {
        b"DISCARD ALL\0" | b"DEALLOCATE ALL\0" => session.all_dropped(server),
        b"DEALLOCATE\0" => session.prepared.deallocated(),
        _ => {}
    }
    Fate::Pass
}

fn failed(session: &mut Session, server: &mut Connection, body: &[u8]) -> Fate {
    let severity = messages::error_field(body, b'V').unwrap_or_default();
    if matches!(severity, "FATAL" | "PANIC") && !session.keeps_server() {
        // The server ends its session, not ours: what the client is told depends on what it had under way.
        let mut message = Vec::new();
        messages::put_message(&mut message, backend::ERROR_RESPONSE, &[body]);
        server.fatal = Some(message.into());
        return Fate::Drop;
    }
    // "cached plan must not change result type": who prepares the text again gets a new plan.
    let is_stale = messages::error_field(body, b'C') == Some("0A000")
        && messages::error_field(body, b'R') == Some("RevalidateCachedQuery");
    if is_stale {
        session.plans_are_stale();
    }
    if is_stale && session.prepares_again(server) || session.takes_back(server, body) {
        server.expected.failed();
        return Fate::Drop;
    }
    let hidden = server.expected.is_hidden();
    server.expected.failed();
    if hidden && messages::error_field(body, b'C') == Some("25P02") {
        // The transaction had failed before: its COMMIT will say so.
        return Fate::Drop;
    }
    // A COMMIT in front of which a marker fails is answered with that error, not with a ROLLBACK behind it.
    session.swallow_tags = usize::from(hidden);
    match session.with_own_names(body) {
        Some(body) => {
            let mut message = Vec::new();
            messages::put_message(&mut message, backend::ERROR_RESPONSE, &[&body]);
            Fate::Replace(message.into())
        }
        None => Fate::Pass,
    }
}

impl Session {
    /// Whether it listens, or has just asked to.
    fn may_listen(&self) -> bool {
        self.keeps_server() || self.traits.has(Flags::MAY_HOLD)
    }

    /// A parameter has another value on the connection: the client is told if it has for the client, too.
    fn hears_of_parameter(&mut self, server: &Connection, name: &str, value: &str) -> Fate {
        let theirs = self.own_start(server, name, value).unwrap_or(value);
        if self.reported.get(name).is_some_and(|told| told == theirs) {
            return Fate::Drop;
        }
        let fate = if theirs == value {
            Fate::Pass
        } else {
            let mut message = BytesMut::new();
            synapsedb_pg::wire::startup::parameter_status(&mut message, name, theirs);
            Fate::Replace(message.freeze())
        };
        self.reported = self.worker.servers.settings.with(&self.reported, name, theirs);
        fate
    }

    /// RESET and SET TO DEFAULT go back to what the connection began with: what the client began with in its place, if
    /// that is another value. It gets that on the next connection.
    fn own_start<'a>(&'a self, server: &Connection, name: &str, value: &str) -> Option<&'a str> {
        let began_otherwise = self.baseline.settings.get(name) != server.startup.get(name);
        let is_first = || server.reported_first.get(name).is_some_and(|first| first == value);
        let own = self.baseline.reported.get(name).filter(|_| began_otherwise && is_first());
        own.map(String::as_str)
    }

    /// Tells the client of what it has set to just what its connection began with, which was taken for a RESET.
    pub(super) fn report_set(&mut self, server: &Connection, set: &Settings) {
        if Rc::ptr_eq(&server.reported, &self.reported) {
            return;
        }
        for name in set.keys() {
            let (now, told) = (server.reported.get(name), self.reported.get(name));
            if let Some(now) = now.filter(|now| told != Some(now)) {
                let mut message = BytesMut::new();
                synapsedb_pg::wire::startup::parameter_status(&mut message, name, now);
                self.unsent.extend_from_slice(&message);
                self.reported = self.worker.servers.settings.with(&self.reported, name, now);
            }
        }
    }

    /// Passes on what was heard while the router asked something of its own.
    pub(super) fn pass_on_heard(&mut self, server: &mut Connection) {
        for body in std::mem::take(&mut server.heard) {
            match own_notification(self, server, &body) {
                Fate::Replace(message) => self.unsent.extend_from_slice(&message),
                Fate::Pass | Fate::Drop => {
                    let tag = backend::NOTIFICATION_RESPONSE;
                    messages::put_message(&mut self.unsent, tag, &[&body]);
                }
            }
        }
    }

    /// An error's body with the client's names of its statements in place of ours; `None` if there are none in it.
    fn with_own_names(&self, body: &[u8]) -> Option<Vec<u8>> {
        let text = std::str::from_utf8(body).ok().filter(|text| text.contains(NAME_PREFIX))?;
        let mut text = text.to_owned();
        for (name, statement) in self.prepared.in_errors() {
            let ours = format!("\"{}\"", String::from_utf8_lossy(&statement.name));
            let theirs = format!("\"{}\"", String::from_utf8_lossy(name));
            text = text.replace(&ours, &theirs);
        }
        Some(text.into_bytes())
    }
}
