//! Login checks that operators control: access to the admin console, and which databases accept clients.

use std::time::Duration;

use super::Refusal;
use super::first_packet::StartupPacket;
use super::roles::Role;
use crate::config::CONSOLE_DATABASE as DATABASE;
use crate::metrics::RefusalReason;
use crate::route::cluster::Cluster;
use crate::servers::account::Account;
use crate::session::worker::Worker;
use crate::wire::messages::Failure;

/// Checks that the role may use the console, and returns whether it may also change state.
///
/// # Errors
/// The role may not use the console.
pub(crate) fn may_use_console(
    cluster: &Cluster,
    user: &str,
    role: Option<&Role>,
) -> Result<bool, Refusal> {
    let refused = |message: String, hint: &str| {
        let failure = Failure { sqlstate: "42501", message, hint: hint.to_owned() };
        Refusal::new(RefusalReason::Password, &failure)
    };
    let may_login = role.is_some_and(|role| role.may_login);
    if !may_login {
        return Err(refused(format!("role \"{user}\" is not permitted to log in"), ""));
    }
    let admin = cluster.local.as_ref().and_then(|local| local.admin.as_deref());
    if admin == Some(user) || role.is_some_and(|role| role.is_superuser) {
        return Ok(true);
    }
    if role.is_some_and(|role| role.may_monitor) {
        return Ok(false);
    }
    let hint = "Only superusers and the owner of the cluster's database can use the admin console. Members of \
         pg_monitor have read-only access.";
    Err(refused(format!("permission denied for database \"{DATABASE}\""), hint))
}

/// Checks `LOGIN` and `CONNECT`, which a server that lags behind may still grant.
pub(super) fn check_privileges(startup: &StartupPacket, role: &Role) -> Result<(), Refusal> {
    let (sqlstate, message) = if !role.may_login {
        ("28000", format!("role \"{}\" is not permitted to log in", startup.user()))
    } else if role.is_denied_database() && !startup.is_physical_replication() {
        ("42501", format!("permission denied for database \"{}\"", startup.database()))
    } else {
        return Ok(());
    };
    Err(Refusal::new(RefusalReason::Server, &Failure::new(sqlstate, message, "")))
}

/// The error for a database that an operator has closed to new clients.
pub(crate) fn disabled(database: &str) -> Failure {
    Failure {
        sqlstate: "55000",
        message: format!("database \"{database}\" is not currently accepting connections"),
        hint: format!(
            "An operator has disabled the database. Run `ENABLE` in database {DATABASE} to allow connections."
        ),
    }
}

/// Waits until a paused database is resumed, if the login needs a server connection.
///
/// # Errors
/// The wait timed out.
pub(crate) async fn wait_for_resume(worker: &Worker, account: &Account) -> Result<(), Refusal> {
    // Shorter than the login timeout, so that the client receives the reason.
    let patience = Duration::from_millis(worker.config().startup_timeout_ms / 2);
    tokio::time::timeout(patience, account.resumed()).await.map_err(|_| {
        let failure = Failure {
            sqlstate: "57P03",
            message: format!("database \"{}\" is paused", account.database),
            hint: format!("An operator has paused the database. Run `RESUME` in database {DATABASE} to resume it."),
        };
        Refusal::new(RefusalReason::NoNode, &failure)
    })
}
