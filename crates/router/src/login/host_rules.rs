//! Enforces `router.hba`, the host-based authentication rules of the endpoints.

use std::cell::RefCell;
use std::rc::Rc;

use synapsedb_core::hba::{Client, Decision, Rules};

use crate::wire::messages::Failure;

/// A worker's parsed copy of the active rules.
#[derive(Default)]
pub(super) struct HostRules(RefCell<(Vec<String>, Rc<Rules>)>);

impl HostRules {
    /// The rules for these lines; `None` if they are invalid, which loading the configuration prevents.
    pub(super) fn get(&self, lines: &[String]) -> Option<Rc<Rules>> {
        let mut cached = self.0.borrow_mut();
        if cached.0 != lines {
            *cached = (lines.to_vec(), Rc::new(Rules::parse(lines).ok()?));
        }
        Some(Rc::clone(&cached.1))
    }
}

/// Applies the rules to a client whose role has these `memberships`.
///
/// # Errors
/// PostgreSQL's error for the client, and a detail for the log.
pub(super) fn check(
    rules: &Rules,
    client: &Client<'_>,
    memberships: &[String],
) -> Result<(), (Failure, String)> {
    let decision = rules.decide(client, |group| memberships.iter().any(|name| name == group));
    let lead = match (&decision, client.is_physical_replication) {
        (Decision::Admit, _) => return Ok(()),
        (Decision::Reject { .. }, false) => "pg_hba.conf rejects connection for",
        (Decision::Reject { .. }, true) => "pg_hba.conf rejects replication connection for",
        (Decision::NoMatch, false) => "no pg_hba.conf entry for",
        (Decision::NoMatch, true) => "no pg_hba.conf entry for replication connection from",
    };
    let detail = match decision {
        Decision::Reject { line } => format!("rejected by line {line} of router.hba"),
        Decision::Admit | Decision::NoMatch => "no line of router.hba matches".to_owned(),
    };
    let database = match client.is_physical_replication {
        true => String::new(),
        false => format!(", database \"{}\"", client.database),
    };
    let encryption = if client.is_tls { "SSL encryption" } else { "no encryption" };
    let Client { address, role, .. } = client;
    let message = format!("{lead} host \"{address}\", user \"{role}\"{database}, {encryption}");
    Err((
        Failure::new("28000", message, "The rules of the endpoints are set in router.hba."),
        detail,
    ))
}
