//! A client's unnamed prepared statement, which may have to be prepared again on another server connection.

use std::rc::Rc;

use synapsedb_pg::sql::statement::OwnStatement;
use synapsedb_pg::sql::traits::Flags;

use crate::session::statements;

/// The unnamed statement that the client prepared last.
pub(crate) struct UnnamedStatement {
    client: u32,
    /// How often it has prepared one.
    count: u64,
    /// As the Parse message has it behind the name; empty if there is none.
    body: Rc<[u8]>,
    /// It is about a setting of the router's own.
    own: Option<OwnStatement>,
    /// What its text may do.
    traits: Flags,
}

impl UnnamedStatement {
    /// Of the client with this process id.
    pub(crate) fn of(client: u32) -> Self {
        Self { client, count: 0, body: Rc::default(), own: None, traits: Flags::default() }
    }

    /// A Parse message comes with this behind the name; what its text may do.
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

    /// It is about a setting of the router's own, and servers may get another one in its place.
    pub(crate) fn is_own(&mut self, own: Option<OwnStatement>, sent: Option<&[u8]>) {
        self.own = own;
        if let Some(sent) = sent {
            self.body = sent.into();
        }
    }

    /// There is none any more.
    pub(crate) fn clear(&mut self) {
        if !self.body.is_empty() {
            self.body = Rc::default();
        }
    }

    /// What tells it from all others.
    pub(crate) fn number(&self) -> (u64, u64) {
        (u64::from(self.client), self.count)
    }

    /// What a Parse message has behind the name; empty if there is none.
    pub(crate) fn body(&self) -> &[u8] {
        &self.body
    }

    /// The same, without borrowing the session.
    pub(crate) fn shared_body(&self) -> Rc<[u8]> {
        Rc::clone(&self.body)
    }

    /// Its text; empty if there is none.
    pub(crate) fn text(&self) -> &[u8] {
        statements::text(&self.body)
    }

    /// What its text may do.
    pub(crate) fn traits(&self) -> Flags {
        self.traits
    }

    /// What it says of a setting of the router's own, if it is about one.
    pub(crate) fn own(&self) -> Option<&OwnStatement> {
        self.own.as_ref().filter(|_| !self.body.is_empty())
    }
}
