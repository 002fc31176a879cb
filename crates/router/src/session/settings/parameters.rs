//! Tracks the values that a client has received in ParameterStatus messages, and keeps them current when the session
//! moves between server connections.

use std::rc::Rc;

use bytes::BytesMut;
use synapsedb_pg::wire::startup::parameter_status;

use crate::servers::baseline::Baseline;
use crate::servers::connection::Connection;
use crate::servers::settings::Settings;
use crate::session::downstream::Action;
use crate::session::worker::Worker;

/// The parameter values that were reported to a client.
pub(crate) struct ReportedParameters {
    values: Rc<Settings>,
}

impl ReportedParameters {
    pub(crate) fn new(values: Rc<Settings>) -> Self {
        Self { values }
    }

    pub(crate) fn values(&self) -> &Settings {
        &self.values
    }

    /// Whether the client is known to have the values of this connection.
    pub(crate) fn matches(&self, server: &Connection) -> bool {
        Rc::ptr_eq(&server.reported, &self.values)
    }

    /// Reports the values in which this connection differs from the previous one.
    pub(crate) fn synchronize(&mut self, server: &Connection, out: &mut Vec<u8>) {
        let mut messages = BytesMut::new();
        for (name, value) in server.reported.iter() {
            if self.values.get(name) != Some(value) {
                parameter_status(&mut messages, name, value);
            }
        }
        out.extend_from_slice(&messages);
        self.values = Rc::clone(&server.reported);
    }

    /// Handles a ParameterStatus of the server, which is forwarded only if the value changes for the client too.
    pub(crate) fn update(
        &mut self,
        worker: &Worker,
        baseline: &Baseline,
        server: &Connection,
        name: &str,
        value: &str,
    ) -> Action {
        let theirs = reset_value(baseline, server, name, value).unwrap_or(value);
        if self.values.get(name).is_some_and(|reported| reported == theirs) {
            return Action::Drop;
        }
        let action = if theirs == value {
            Action::Pass
        } else {
            let mut message = BytesMut::new();
            parameter_status(&mut message, name, theirs);
            Action::Replace(message.freeze())
        };
        self.values = worker.servers.settings.with(&self.values, name, theirs);
        action
    }

    /// Reports parameters that the client has set to the connection's initial value, a change mistaken for a RESET.
    pub(crate) fn report_set(
        &mut self,
        worker: &Worker,
        server: &Connection,
        set: &Settings,
        out: &mut Vec<u8>,
    ) {
        if self.matches(server) {
            return;
        }
        for name in set.keys() {
            let (now, reported) = (server.reported.get(name), self.values.get(name));
            if let Some(now) = now.filter(|now| reported != Some(now)) {
                let mut message = BytesMut::new();
                parameter_status(&mut message, name, now);
                out.extend_from_slice(&message);
                self.values = worker.servers.settings.with(&self.values, name, now);
            }
        }
    }
}

/// RESET and SET TO DEFAULT restore the connection's initial value. Returns the client's initial value if that differs;
/// the client gets that value on its next connection.
fn reset_value<'a>(
    baseline: &'a Baseline,
    server: &Connection,
    name: &str,
    value: &str,
) -> Option<&'a str> {
    let differs = baseline.settings.get(name) != server.startup.get(name);
    let is_first = || server.reported_first.get(name).is_some_and(|first| first == value);
    let own = baseline.reported.get(name).filter(|_| differs && is_first());
    own.map(String::as_str)
}
