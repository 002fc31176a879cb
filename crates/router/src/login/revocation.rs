//! Applies role lookups to a worker's accounts, so that no connection or session passes from one role to another.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

use synapsedb_pg::scram::Keys;

use super::role_lookup::RoleLookup;
use super::roles::Role;
use super::{Acceptor, Refusal, wrong_password};
use crate::servers::account::Account;
use crate::servers::account::identity::IdentityChange;
use crate::servers::session_entry::EndRequest;
use crate::session::worker::Worker;

/// The interval between two checks if no DDL is announced, as for DROP ROLE on a direct connection.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The minimum interval grows by this much for each role, which bounds the rate of queries.
const INTERVAL_PER_ROLE: Duration = Duration::from_millis(20);

/// The schedule of a worker's checks for dropped roles.
#[derive(Default)]
pub(super) struct RoleChecks {
    is_running: Cell<bool>,
    /// The earliest start of the next check.
    not_before: Cell<Option<Instant>>,
    schema_version: Cell<u64>,
}

/// Starts a check of the roles that have clients or server connections, if one is due.
pub(crate) fn check_roles(acceptor: &Rc<Acceptor>) {
    let (checks, worker) = (&acceptor.role_checks, &acceptor.worker);
    let version = worker.routes.cluster.schema.relations();
    let delay =
        if version == checks.schema_version.get() { CHECK_INTERVAL } else { Duration::ZERO };
    let is_early = checks.not_before.get().is_some_and(|time| Instant::now() < time + delay);
    if is_early || checks.is_running.replace(true) {
        return;
    }
    checks.schema_version.set(version);
    let mut by_role = BTreeMap::<String, Vec<Rc<Account>>>::new();
    for account in worker.servers.accounts() {
        if account.clients.get() > 0 || account.pools().iter().any(|pool| pool.counts().open > 0) {
            by_role.entry(account.user.clone()).or_default().push(account);
        }
    }
    checks.not_before.set(Some(Instant::now() + INTERVAL_PER_ROLE * by_role.len() as u32));
    let acceptor = Rc::clone(acceptor);
    worker.servers.events.spawn(async move {
        for (user, accounts) in by_role {
            let Ok(lookup) = acceptor.roles.query(&user, "").await else { break };
            accounts.iter().for_each(|account| check_identity(&acceptor.worker, account, &lookup));
        }
        acceptor.role_checks.is_running.set(false);
    });
}

/// Fails if a new role has taken the name since `lookup`.
pub(super) fn check_current(account: &Account, lookup: &RoleLookup) -> Result<(), Refusal> {
    match account.identity.borrow().is_outdated(lookup.started, lookup.verifier()) {
        true => Err(wrong_password(&account.user)),
        false => Ok(()),
    }
}

/// Prepares an account for a client that has authenticated against `lookup`.
pub(super) fn record_login(worker: &Worker, account: &Account, lookup: &RoleLookup, keys: Keys) {
    check_identity(worker, account, lookup);
    // A slow login must not bring back the previous password.
    if account.identity.borrow().login > Some(lookup.started) {
        return;
    }
    account.proved(keys);
    account.identity.borrow_mut().login = Some(lookup.started);
    account.identity.borrow_mut().verifier = lookup.verifier().map(str::to_owned);
    let is_limited = |role: &Role| role.connections_max >= 0 || role.database_connections_max >= 0;
    account.is_limited.set(lookup.role().is_some_and(is_limited));
    for (node, role) in &lookup.responses {
        if let Some(role) = role {
            account.begins_with(*node, role.initial_state());
        }
    }
}

/// Closes the server connections of a dropped role, and also its sessions if a new role has taken its name. The
/// sessions would otherwise use the new role's connections.
fn check_identity(worker: &Worker, account: &Account, lookup: &RoleLookup) {
    let own = worker.routes.cluster.own;
    let change = {
        let mut identity = account.identity.borrow_mut();
        if let Some(oid) = account.role_oid.get() {
            identity.inherit(own, oid);
        }
        let roles = lookup
            .responses
            .iter()
            .map(|(node, role)| (*node, role.as_ref().and_then(Role::identity)));
        let change = identity.observe(lookup.started, roles);
        account.role_oid.set(identity.oid_on(own));
        change
    };
    if change == IdentityChange::Replaced {
        for entry in worker.sessions.borrow().values() {
            if entry.client.user == account.user && entry.client.database == account.database {
                entry.tell(EndRequest::Killed);
            }
        }
    }
    if change != IdentityChange::Unchanged {
        account.cool();
        account.renew();
    }
}
