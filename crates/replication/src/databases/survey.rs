//! Reads the state of the server's databases and limits.

use std::time::Instant;

use anyhow::Result;
use synapsedb_core::database::capacity::Limit;
use synapsedb_core::database::commits::CommitLedger;
use synapsedb_core::database::reconcile::{LocalDatabase, Phase, Step};
use synapsedb_core::database::{DatabaseId, reconcile};
use synapsedb_core::lsn::Lsn;
use synapsedb_core::state::ClusterState;
use synapsedb_core::version::VersionVector;
use synapsedb_pg::client::Client;
use synapsedb_replica::queries;
use synapsedb_replica::this_node::ThisNode;
use synapsedb_replica::this_node::origin::{origin_name, parse_origin_name};

/// A database of the local server.
#[derive(Clone, Debug)]
pub(super) struct Observed {
    pub(super) oid: u32,
    pub(super) local: LocalDatabase,
    /// `ALLOW_CONNECTIONS false`, which also applies to the agent.
    pub(super) refuses_connections: bool,
    /// Whether the agent has overridden that setting temporarily.
    pub(super) is_reopened: bool,
    /// The position of its slot; absent if the slot is missing or lost.
    pub(super) confirmed: Option<Lsn>,
    pub(super) has_next_slot: bool,
    /// Whether the database's slot retains much older transaction IDs than the slot of the main database.
    pub(super) delays_freezing: bool,
    /// Whether the difference is so large that an anti-wraparound vacuum will soon be ineffective.
    pub(super) prevents_freezing: bool,
    pub(super) is_written: bool,
    /// Present if its owner, privileges, settings or comment may have changed.
    pub(super) new_version: Option<String>,
    /// That change includes more than its name and its local options.
    pub(super) has_new_properties: bool,
    pub(super) applied: VersionVector,
}

impl Observed {
    pub(super) fn name(&self) -> &str {
        self.local.name.as_deref().unwrap_or(&self.local.recorded_name)
    }

    pub(super) fn is_replicated(&self) -> bool {
        self.local.phase == Phase::Replicated && self.local.name.is_some()
    }
}

/// The databases of the local server at one time.
#[derive(Default)]
pub(super) struct Survey {
    /// Absent before the first survey.
    pub(super) started: Option<Instant>,
    pub(super) databases: Vec<Observed>,
    /// The OIDs of the main database and of re-created built-in databases.
    fixed: Vec<u32>,
    /// The end of the WAL, if there is an additional database.
    pub(super) wal: Lsn,
}

impl Survey {
    pub(super) async fn read(node: &ThisNode, client: &Client) -> Result<Self> {
        let mut survey = Self { started: Some(Instant::now()), ..Self::default() };
        for row in client.query_again(include_str!("sql/survey.sql"), &[]).await? {
            if row.get("is_fixed") {
                survey.fixed.push(row.get("oid"));
                continue;
            }
            let phase = match row.get::<_, Option<&str>>("phase") {
                None => Phase::Unknown,
                Some("adopting") => Phase::Adopting,
                Some("creating") => Phase::Creating,
                Some("replicated") => Phase::Replicated,
                Some(_) => Phase::Local,
            };
            let local = LocalDatabase {
                id: row.get::<_, Option<u32>>("id").map(DatabaseId),
                phase,
                name: row.get("name"),
                recorded_name: row.get::<_, Option<String>>("recorded_name").unwrap_or_default(),
            };
            survey.databases.push(Observed {
                oid: row.get("oid"),
                local,
                refuses_connections: row.get("refuses_connections"),
                is_reopened: row.get("is_reopened"),
                confirmed: None,
                has_next_slot: false,
                delays_freezing: false,
                prevents_freezing: false,
                is_written: false,
                new_version: None,
                has_new_properties: false,
                applied: VersionVector::new(),
            });
        }
        if survey.databases.iter().any(Observed::is_replicated) {
            survey.read_activity(node, client).await?;
        }
        Ok(survey)
    }

    async fn read_activity(&mut self, node: &ThisNode, client: &Client) -> Result<()> {
        let slot = origin_name(DatabaseId::MAIN, node.identity.node, node.identity.incarnation);
        for row in client.query_again(include_str!("sql/activity.sql"), &[&slot]).await? {
            let oid: u32 = row.get("oid");
            let Some(found) = self.databases.iter_mut().find(|found| found.oid == oid) else {
                continue;
            };
            found.confirmed =
                row.get::<_, Option<&str>>("confirmed").map(str::parse).transpose()?;
            found.delays_freezing = row.get("delays_freezing");
            found.has_new_properties = row.get("has_new_properties");
            found.prevents_freezing = row.get("prevents_freezing");
            (found.has_next_slot, found.is_written, found.new_version) =
                (row.get("has_next_slot"), row.get("is_written"), row.get("version"));
        }
        for row in client.query_again(queries::DURABLE_PROGRESS, &[]).await? {
            self.wal = row.get::<_, &str>(3).parse()?;
            let name = row.get::<_, Option<&str>>(0).unwrap_or_default();
            let id = Some(DatabaseId::split(name).1);
            if let Some((origin, _)) = parse_origin_name(name)
                && let Some(found) = self.databases.iter_mut().find(|found| found.local.id == id)
            {
                found.applied.advance(origin, row.get::<_, &str>(1).parse()?);
            }
        }
        Ok(())
    }

    /// Sets the databases whose commits are held. A local database remains exempt until its adoption is complete.
    pub(super) fn update(&self, ledger: &mut CommitLedger) {
        let (replicated, others): (Vec<_>, Vec<_>) =
            self.databases.iter().partition(|found| found.is_replicated());
        let (exempt, unadopted): (Vec<_>, Vec<_>) = others.into_iter().partition(|found| {
            found.local.phase == Phase::Local
                || found.local.name.is_none()
                || ledger.is_exempt(found.oid)
        });
        ledger.exempt =
            exempt.iter().map(|found| found.oid).chain(self.fixed.iter().copied()).collect();
        ledger.track(replicated.iter().map(|found| found.oid), !unadopted.is_empty());
    }

    pub(super) fn get(&self, id: DatabaseId) -> Option<&Observed> {
        self.databases.iter().find(|found| found.local.id == Some(id))
    }

    pub(super) fn named(&self, name: &str) -> Option<&Observed> {
        self.databases.iter().find(|found| found.local.name.as_deref() == Some(name))
    }

    /// The next step needed to reconcile a database on this node with the cluster state.
    pub(super) fn next_step(&self, id: DatabaseId, state: &ClusterState) -> Option<Step> {
        let local = self.get(id).map(|found| &found.local);
        let had_name = |rival| {
            self.get(rival).is_some_and(|rival| {
                Some(&rival.local.recorded_name) == local.and_then(|local| local.name.as_ref())
            })
        };
        reconcile::next_step(id, local, &state.databases, had_name)
    }
}

pub(super) async fn read_limits(node: &ThisNode) -> Result<Vec<Limit>> {
    let (client, others) = (node.shared_sql().await?, i64::try_from(node.other_members().len())?);
    let rows = client.query_again(include_str!("sql/limits.sql"), &[&others]).await?;
    let limits = rows.iter().map(|row| {
        let number = |column: usize| usize::try_from(row.get::<_, i64>(column));
        let (value, used, needed) = (number(1)?, number(2)?, number(3)?);
        Ok(Limit { name: row.get(0), value, used, needed, is_permanent: row.get(4) })
    });
    limits.collect()
}
