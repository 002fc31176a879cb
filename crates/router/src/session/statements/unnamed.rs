//! A client's unnamed prepared statement, which may have to be prepared again on another server connection.

use std::rc::Rc;

use synapsedb_pg::sql::statement::OwnStatement;
use synapsedb_pg::sql::traits::Flags;

use crate::session::statements;

/// The unnamed statement that the client prepared last.
pub(crate) struct UnnamedStatement {
    client: u32,
    /// How many unnamed statements the client has prepared.
    count: u64,
    /// The Parse body after the name; empty if there is no statement.
    body: Rc<[u8]>,
    /// Present if the statement concerns one of the router's own settings.
    own: Option<OwnStatement>,
    /// The possible effects of the statement's text.
    traits: Flags,
}

impl UnnamedStatement {
    /// The unnamed statement of the client with this process ID.
    pub(crate) fn of(client: u32) -> Self {
        Self { client, count: 0, body: Rc::default(), own: None, traits: Flags::default() }
    }

    /// Records a Parse with this body after the name, and returns the traits of its text.
    pub(crate) fn parse(&mut self, body: &[u8], traits: impl FnOnce() -> Flags) -> Flags {
        // Drivers send the same text again and again.
        if *self.body != *body {
            self.body = body.into();
            self.traits = traits();
        }
        self.own = None;
        self.count += 1;
        self.traits
    }

    /// Marks the statement as one that concerns a setting of the router. Servers may receive a substitute for it.
    pub(crate) fn is_own(&mut self, own: Option<OwnStatement>, sent: Option<&[u8]>) {
        self.own = own;
        if let Some(sent) = sent {
            self.body = sent.into();
        }
    }

    /// Drops the statement.
    pub(crate) fn clear(&mut self) {
        if !self.body.is_empty() {
            self.body = Rc::default();
        }
    }

    /// The statement's unique identifier.
    pub(crate) fn number(&self) -> (u64, u64) {
        (u64::from(self.client), self.count)
    }

    /// The Parse body after the name; empty if there is no statement.
    pub(crate) fn body(&self) -> &[u8] {
        &self.body
    }

    /// Like [`body`](Self::body), without borrowing the session.
    pub(crate) fn shared_body(&self) -> Rc<[u8]> {
        Rc::clone(&self.body)
    }

    /// The statement's text; empty if there is none.
    pub(crate) fn text(&self) -> &[u8] {
        statements::text(&self.body)
    }

    /// The possible effects of the statement's text.
    pub(crate) fn traits(&self) -> Flags {
        self.traits
    }

    /// The statement's operation on one of the router's settings, if any.
    pub(crate) fn own(&self) -> Option<&OwnStatement> {
        self.own.as_ref().filter(|_| !self.body.is_empty())
    }
}
