//! Checks the requirements for an externally managed server, and reports all violations together.

use anyhow::{Result, anyhow};
use synapsedb_pg::client::{Client, connect};
use synapsedb_pg::{Error, ErrorKind};

use super::Config;
use super::binaries::{MAJOR_MAX, MAJOR_MIN};
use super::probe::{Probe, ServerInfo, probe};

/// The replication origins of a node in addition to one per peer: for global transactions, rechecks, repairs and the
/// revert of orphans.
const INTERNAL_ORIGINS: u32 = 4;

/// Reads `postgresql://user[:password]@host[:port]/database`.
///
/// # Errors
/// A description of the problem, to be appended to the key's name.
pub fn target(url: &str) -> Result<synapsedb_pg::Config> {
    synapsedb_pg::Config::from_url(url)
        .map_err(|error| anyhow!("{error}; expected postgresql://user@host:port/database"))
}

/// Checks an attached server once.
///
/// # Errors
/// All problems, each as a sentence with the setting, its current value and the required value.
pub async fn check_once(config: &Config) -> Result<ServerInfo, Vec<String>> {
    let target = super::probe_target(config).map_err(|error| vec![format!("{error:#}")])?;
    check(config, &target).await
}

/// [`check_once`] with a known target.
pub(super) async fn check(
    config: &Config,
    target: &synapsedb_pg::Config,
) -> Result<ServerInfo, Vec<String>> {
    let client = connect(target).await.map_err(|error| vec![explain(config, target, &error)])?;
    // Check the version first, because an unsupported server may not support the other queries.
    let version = number(&client).await.map_err(|error| vec![error.to_string()])?;
    if let Some(why) = unsupported(version.unsigned_abs()) {
        return Err(vec![why]);
    }
    let problems =
        settings(config, target, &client).await.unwrap_or_else(|error| vec![error.to_string()]);
    drop(client);
    match probe(target, config.probe_timeout_ms).await {
        Probe::Alive(facts) if problems.is_empty() => Ok(facts),
        Probe::Alive(_) => Err(problems),
        Probe::Busy => {
            Err(vec!["the server has no free connection slots; raise max_connections".to_owned()])
        }
        Probe::Starting(why) | Probe::Failed(why) | Probe::Rejected(why) => {
            Err(problems.into_iter().chain([why]).collect())
        }
    }
}

/// The reason for refusing a server with this `server_version_num`. A newer major version is refused too, because the
/// agent's catalog writes have not been tested on it.
fn unsupported(version: u32) -> Option<String> {
    // Since version 10 the last four digits are the minor version.
    let (major, minor) = (version / 10_000, version % 10_000);
    let outdated = match major {
        ..MAJOR_MIN => "the server",
        MAJOR_MIN..=MAJOR_MAX => return None,
        _ => "SynapseDB",
    };
    Some(format!(
        "the server is PostgreSQL {major}.{minor}, but PostgreSQL {MAJOR_MIN} to {MAJOR_MAX} is required: \
         upgrade {outdated}"
    ))
}

async fn number(client: &Client) -> Result<i32, Error> {
    let sql = "SELECT current_setting('server_version_num')::int";
    client.query_one(sql, &[]).await.map(|row| row.get(0)).map_err(Error::from)
}

async fn settings(
    config: &Config,
    target: &synapsedb_pg::Config,
    client: &Client,
) -> Result<Vec<String>, Error> {
    let row = client.query_one(include_str!("attached.sql"), &[]).await?;
    let (wal_level, track): (String, String) = (row.get(0), row.get(1));
    let (slots, senders): (i32, i32) = (row.get(2), row.get(3));
    let superuser: Option<bool> = row.get(4);
    let mut problems = Vec::new();
    let mut setting = |name: &str, is: &str, fits: bool, needs: String| {
        if !fits {
            problems.push(format!(
                "{name} is {is}, but must be {needs}: ALTER SYSTEM SET {name} = '{}'; then restart the server",
                needs.trim_start_matches("at least ")
            ));
        }
    };
    let few = |is: i32, min: u32| i64::from(is) < i64::from(min);
    let least = |min: u32| format!("at least {min}");
    setting("wal_level", &wal_level, wal_level == "logical", "logical".to_owned());
    setting("track_commit_timestamp", &track, track == "on", "on".to_owned());
    let (slots_min, senders_min) = (config.replication_slots_min, config.wal_senders_min);
    setting("max_replication_slots", &slots.to_string(), !few(slots, slots_min), least(slots_min));
    setting(
        "max_wal_senders",
        &senders.to_string(),
        !few(senders, senders_min),
        least(senders_min),
    );
    // Before PostgreSQL 18, max_replication_slots also limits the replication origins.
    let origins_min = config.members.saturating_sub(1) + INTERNAL_ORIGINS;
    if let Some(origins) = row.get::<_, Option<i32>>(5).filter(|origins| few(*origins, origins_min))
    {
        // The recommendation leaves room for nodes that join or are reseeded.
        problems.push(format!(
            "max_active_replication_origins is {origins}, but must be at least {origins_min}: ALTER SYSTEM SET \
             max_active_replication_origins = '{}'; then restart the server",
            slots_min.max(2 * origins_min)
        ));
    }
    if superuser != Some(true) {
        problems.push(format!(
            "role {user} is not a superuser, but the agent requires one: ALTER ROLE \"{user}\" SUPERUSER",
            user = target.user
        ));
    }
    Ok(problems)
}

/// Explains why the connection failed, with a hint.
fn explain(config: &Config, target: &synapsedb_pg::Config, error: &Error) -> String {
    let at = target.address();
    let user = &target.user;
    match (error.kind(), error.sqlstate()) {
        (ErrorKind::TooOld, _) => format!("{error}: upgrade the server"),
        (ErrorKind::Tls, _) => {
            format!("{error}; correct the server's TLS settings or postgres.url")
        }
        (_, Some("28P01")) if target.password.is_some() => {
            let wrong = if config.password_file.as_os_str().is_empty() {
                "postgres.url".to_owned()
            } else {
                format!("postgres.password_file ({})", config.password_file.display())
            };
            format!("{at} rejected the password of role {user}; correct {wrong}")
        }
        (_, Some("28000")) => format!("{at} rejected role {user}: {error}; correct pg_hba.conf"),
        (_, Some("3D000")) => {
            let database = &target.database;
            format!(
                "{at} has no database {database}: CREATE DATABASE \"{database}\", or correct postgres.url"
            )
        }
        (_, _) if target.password.is_none() && error.to_string().contains("password") => {
            format!("{at} requires a password for role {user}; set postgres.password_file")
        }
        (_, _) => format!("could not connect to {at}: {error}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_tested_major_versions_are_accepted() {
        let reason = unsupported(140_011).unwrap_or_default();
        assert_eq!(
            reason,
            "the server is PostgreSQL 14.11, but PostgreSQL 15 to 18 is required: upgrade the server"
        );
        assert_eq!(unsupported(150_000), None);
        assert_eq!(unsupported(180_001), None);
        assert!(unsupported(190_000).is_some_and(|reason| reason.ends_with("upgrade SynapseDB")));
    }
}
