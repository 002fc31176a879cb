//! The format of `events.toml`.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context as _, Result};
use serde::Deserialize;

/// The cluster's configuration and the kinds of events.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Catalog {
    /// Keys of `agent.toml`.
    pub(super) settings: toml::Table,
    /// Additional keys for an overloaded machine.
    pub(super) overloaded_settings: toml::Table,
    /// Runs once in each database.
    pub(super) setup: Vec<Step>,
    /// Runs before each event.
    pub(super) prepare: Vec<Step>,
    /// Runs after each event, even a failed one.
    pub(super) cleanup: Vec<Step>,
    pub(super) kinds: BTreeMap<String, Kind>,
}

/// A kind of event.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Kind {
    /// The relative frequency.
    pub(super) weight: usize,
    #[serde(default)]
    pub(super) impact: Impact,
    /// Replaces `--databases`.
    pub(super) databases: Option<Vec<String>>,
    /// Variables, and the values among which the seed chooses.
    #[serde(default)]
    pub(super) choices: BTreeMap<String, Vec<String>>,
    pub(super) steps: Vec<Step>,
}

/// How an event may affect the rest of the cluster.
#[derive(Clone, Copy, Debug, Default, Deserialize, PartialEq, Eq)]
#[serde(rename_all = "snake_case")]
pub(super) enum Impact {
    /// The event has no effect outside its database, so it overlaps with events in other databases.
    #[default]
    Database,
    /// The event runs alone, and may change the primary.
    Cluster,
    /// In addition, ledger transactions may fail with transient errors.
    Outage,
}

/// A step of a script. A target, which `events.toml` describes, precedes the SQL and the expected value.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Step {
    /// Runs SQL at the write endpoint as the application.
    Write(String),
    /// Like `Write`, but the statement may fail with this SQLSTATE.
    MayFail(String, String),
    /// Runs SQL as a superuser.
    Admin(String, String),
    /// Requires a query to return this value now.
    Expect(String, String, String),
    /// Waits until a query returns this value.
    Await(String, String, String),
    /// Waits until a query returns the same rows on all nodes.
    Equal(String),
    /// Waits until a query returns this value to many clients of the read endpoint.
    Reads(String, String),
    /// Waits until `synapsedb status` reports a problem that contains this text.
    Reported(String),
    /// Repeats a `synapsedb` command until it succeeds.
    Command(String),
    /// Requires a `synapsedb` command to fail.
    Refused(String),
    /// Repeats the steps until all succeed.
    Retry(Vec<Step>),
    /// Sleeps, so that a harmful automatic action has time to occur.
    SleepMs(u64),
    /// Runs SQL in a session that stays open until `Release`.
    Hold(String, String),
    /// Starts a `pg_dump` of the event's schema, whose output is not read, until `Release`.
    Dump(String),
    /// Starts a client that inserts into column `id` of this table until `Release`.
    Writer(String),
    /// Ends sessions, dumps and writers, and checks the writers' rows and pauses.
    Release,
    /// Overwrites a part of the first page of a table on disk.
    DamagePage(String, String),
    /// Kills a server, which its agent restarts.
    KillServer(String),
    /// Kills an agent and its server.
    Crash(String),
    /// Starts the crashed nodes.
    Restart,
}

impl Catalog {
    /// Reads the given file, or else the built-in catalog.
    pub(super) fn load(path: Option<&Path>) -> Result<Self> {
        let text = match path {
            Some(path) => std::fs::read_to_string(path)
                .with_context(|| format!("could not read {}", path.display()))?,
            None => include_str!("events.toml").to_owned(),
        };
        toml::from_str(&text).context("invalid event catalog")
    }
}

impl Step {
    /// Whether the step is repeated until it succeeds or times out.
    pub(super) fn is_retried(&self) -> bool {
        matches!(
            self,
            Self::Await(..)
                | Self::Equal(_)
                | Self::Reads(..)
                | Self::Reported(_)
                | Self::Command(_)
                | Self::Retry(_)
        )
    }
}
