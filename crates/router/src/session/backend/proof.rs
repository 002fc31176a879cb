//! Decides whether a new backend can take the place of a session's own. Performs no I/O.
//!
//! A server cannot list all state of a session. A session is therefore *restorable* only while everything that it has
//! run is known to leave no state, or only state that the server lists or whose name the router knows.

use serde::{Deserialize, Serialize};
use synapsedb_pg::sql::effects::Effect;
use synapsedb_pg::sql::{reads, signals};

use crate::session::context::SessionContext;
use crate::session::effects::Examination;

pub(crate) const LOGIN_TRIGGER: &str = "a login event trigger";

/// The evidence that a session is restorable.
#[derive(Default)]
pub(crate) struct Proof {
    /// Why the session can never be restored.
    obstacle: Option<&'static str>,
    pub(crate) premises: Premises,
}

/// What the proof assumes, and a new backend must confirm.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Premises {
    /// The digest of the role and database settings with which the session has started.
    pub(crate) role_settings: String,
    /// The digest of the catalog in which the session's statements were examined. DDL on a direct connection reaches
    /// that catalog late, so only an unchanged digest shows that the examinations were right.
    pub(crate) stateful_code: Option<u64>,
    /// The data of the first server whose OIDs the client may have read.
    oid_source: Option<String>,
    /// The session has since used a server with other OIDs.
    has_foreign_oids: bool,
}

impl Proof {
    pub(crate) fn obstacle(&self) -> Option<&'static str> {
        self.obstacle
    }

    /// Pins the session until it ends.
    pub(crate) fn refute(&mut self, context: &SessionContext, why: &'static str) {
        context.pin(self.obstacle.get_or_insert(why));
    }

    /// Records that the client may read the OIDs of a server with this data.
    pub(crate) fn note_oids_of(&mut self, data: String) {
        let Premises { oid_source, has_foreign_oids, .. } = &mut self.premises;
        *has_foreign_oids |= *oid_source.get_or_insert_with(|| data.clone()) != data;
    }

    /// Whether the client may know other OIDs than those of its current server.
    pub(crate) fn has_foreign_oids(&self) -> bool {
        self.premises.has_foreign_oids
    }
}

/// Why a session that runs this statement can no longer be restored.
pub(crate) fn obstacle_in(text: &[u8], statement: &Examination) -> Option<&'static str> {
    let effects = &statement.effects;
    if statement.is_stale {
        Some("a statement that ran while routines were being changed")
    } else if effects.has(&[Effect::ReadsProcessId]) || signals::mentions_process_id(text) {
        Some("pg_backend_pid()")
    } else if reads::mentions_row_version(text) {
        Some("row versions in xmin")
    } else if effects.has(&[Effect::ComputesName, Effect::SetsComputed]) {
        Some("a parameter with a computed name")
    } else if effects.has(&[Effect::HoldsUnlisted]) {
        Some("state that the server cannot list")
    } else {
        effects.hides_state().then_some("unknown code")
    }
}
