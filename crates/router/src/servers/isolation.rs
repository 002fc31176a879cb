//! Decides which client may use a pooled connection, and whether the connection must be reset first.
//!
//! A connection passes to another client without a reset only if both have the same settings, and everything that has
//! run since the last reset is known to leave no state.

use std::cell::OnceCell;
use std::cmp::Reverse;
use std::rc::{Rc, Weak};

use super::baseline::Baseline;
use super::connection::Connection;
use super::placeholders::Names;
use super::session_entry::SessionEntry;
use super::settings::{Settings, without_application};

/// The session state that statements may have left on a connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Leftover {
    #[default]
    None,
    /// A reset removes the state.
    Resettable,
    /// The state can survive a reset, so the connection never serves another client.
    Permanent,
}

/// How a connection has been used since it was opened or reset.
#[derive(Default)]
pub(crate) struct Usage {
    client: Option<Weak<SessionEntry>>,
    pub(super) leftover: Leftover,
    /// The version of the routines at the first use. The analysis of a routine that has changed since proves nothing.
    routines_version: u64,
    /// Another client may have cached plans, which are valid only until the settings change.
    pub(crate) has_inherited_plans: bool,
    /// The settings may have changed, at least for one transaction.
    pub(crate) has_changed_settings: bool,
    pub(crate) has_temporary_objects: bool,
    /// The request with which DISCARD PLANS was last sent.
    pub(crate) discarding_request: Option<u64>,
    tenure: OnceCell<Rc<()>>,
}

/// The custom parameters that may exist on a client's connection.
#[derive(Clone)]
pub(crate) enum Tolerance {
    /// Any custom parameters, because the request cannot read them.
    Any,
    Only(Rc<Names>),
}

/// A client's requirements for a pooled connection.
#[derive(Clone)]
pub(crate) struct Claim {
    pub(crate) client: Weak<SessionEntry>,
    pub(crate) baseline: Rc<Baseline>,
    pub(crate) wanted: Rc<Settings>,
    /// See [`Connection::guarded`].
    pub(crate) guarded: bool,
    pub(crate) routines_version: u64,
    pub(crate) tolerance: Tolerance,
}

impl Usage {
    pub(crate) fn note(&mut self, leftover: Leftover) {
        self.leftover = self.leftover.max(leftover);
    }

    /// Records that the settings may differ from those under which plans were cached.
    pub(crate) fn note_changed_settings(&mut self) {
        self.has_changed_settings = true;
        self.note(Leftover::Resettable);
    }

    /// Records the creation of a temporary object. A session's first temporary object invalidates its plans only by
    /// creating the temporary schema, which an earlier client may already have created.
    pub(crate) fn note_temporary_object(&mut self) {
        self.has_inherited_plans |=
            !std::mem::replace(&mut self.has_temporary_objects, true) && !self.is_unused();
    }

    /// Identifies the period since the connection passed to its client.
    pub(crate) fn tenure(&self) -> Weak<()> {
        Rc::downgrade(self.tenure.get_or_init(Rc::default))
    }

    pub(crate) fn is_unused(&self) -> bool {
        self.client.is_none()
    }

    /// Whether no client can use the connection again.
    pub(super) fn is_orphaned(&self) -> bool {
        self.leftover == Leftover::Permanent && !self.has_live_client()
    }

    fn has_live_client(&self) -> bool {
        self.client.as_ref().is_some_and(|client| client.strong_count() > 0)
    }
}

impl Claim {
    /// Whether the client may use a connection, if necessary after a reset.
    pub(super) fn accepts(&self, server: &Connection) -> bool {
        let can_reset = server.usage.leftover != Leftover::Permanent && !server.has_login_trigger;
        let is_tolerable = || match &self.tolerance {
            Tolerance::Any => true,
            Tolerance::Only(names) => server.placeholders.is_subset(names),
        };
        server.packet.serves(&self.baseline.packet)
            && (can_reset || !self.needs_reset(server))
            && (server.placeholders.is_empty() || is_tolerable())
    }

    /// Whether this client was the last to use a connection.
    pub(crate) fn owns(&self, server: &Connection) -> bool {
        server.usage.client.as_ref().is_some_and(|client| client.ptr_eq(&self.client))
    }

    /// Orders acceptable connections by the work that they cause for this client and for others.
    pub(super) fn cost(&self, server: &Connection) -> impl Ord + use<> {
        let is_clean = server.usage.leftover == Leftover::None;
        let is_ready = server.is_as(&self.wanted, self.guarded);
        let work = match self.owns(server) {
            true if is_ready && !is_clean => 0,
            _ if is_ready && is_clean => 1,
            true => 2,
            false if !server.usage.has_live_client() => 3,
            false if is_clean => 4,
            false => 5,
        };
        // The fewer placeholders a connection has, the more clients it can serve. An acceptable connection with
        // permanent state is this client's.
        (server.usage.leftover != Leftover::Permanent, Reverse(server.placeholders.len()), work)
    }

    /// Whether a connection has the client's settings, apart from `application_name`.
    pub(crate) fn has_settings_of(&self, server: &Connection) -> bool {
        Rc::ptr_eq(&server.applied, &self.wanted)
            || without_application(&server.applied).eq(without_application(&self.wanted))
    }

    pub(crate) fn needs_reset(&self, server: &Connection) -> bool {
        let usage = &server.usage;
        let is_harmless = || {
            usage.leftover == Leftover::None
                && usage.routines_version >= self.routines_version
                && self.has_settings_of(server)
        };
        usage.client.is_some() && !self.owns(server) && !is_harmless()
    }

    /// Records that the client starts to use a connection.
    pub(crate) fn assign(&self, server: &mut Connection) {
        if self.owns(server) {
            return;
        }
        let usage = &mut server.usage;
        assert!(usage.leftover == Leftover::None, "the connection has another client's state");
        usage.tenure.take();
        match usage.client.replace(self.client.clone()) {
            Some(_) => usage.has_inherited_plans = true,
            None => usage.routines_version = self.routines_version,
        }
    }
}
