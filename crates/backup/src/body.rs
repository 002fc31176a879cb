//! The JSON bodies of `/backup/*`.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::points::Point;
use super::record::{Record, seconds};
use super::table_checksums::{ComparisonSummary, TableChecksums};

/// The state of the backups of the cluster.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct StatusBody {
    /// Where they are kept.
    pub store: String,
    /// The backup in progress, preferably the one on this node; null if there is none.
    pub running: Option<RunningBody>,
    /// The newest one of the cluster, as far as this node knows; null if there is none.
    pub last: Option<BackupBody>,
    /// The last failed backup; null if a later backup has succeeded.
    pub failure: Option<FailureBody>,
    /// The last backup that was restored to try it; null if none was.
    pub drill: Option<DrillBody>,
    /// The WAL archive.
    pub archive: ArchiveBody,
    /// The warning that some hosts cannot read the newest backup; null if the store is shared.
    pub unshared: Option<String>,
}

/// A backup that was restored to try it.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct DrillBody {
    /// Its name.
    pub id: String,
    /// When.
    pub at: String,
    /// What was wrong; null if nothing was.
    pub failure: Option<String>,
    /// The rows that were found equal to those of its node; null if they were not compared.
    pub compared: Option<ComparisonSummary>,
}

/// The last census of this node's rows.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(tag = "state", rename_all = "snake_case")]
pub enum CensusBody {
    /// This agent has begun none.
    #[default]
    None,
    /// It is under way.
    Counting {
        /// How many tables are done.
        tables: usize,
        /// How many there are.
        of_tables: usize,
    },
    /// It is complete, and the WAL is archived beyond it.
    Done(TableChecksums),
    /// It was given up.
    Failed {
        /// Why.
        reason: String,
    },
}

/// A backup that is being made.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct RunningBody {
    /// Its name.
    #[schema(example = "20250517T080000Z-2")]
    pub id: String,
    /// The node that is being copied.
    pub node: u16,
    /// What is being done.
    #[schema(example = "copying the server")]
    pub phase: String,
    /// How much has been copied.
    pub bytes: u64,
    /// How much there is.
    pub of_bytes: u64,
    /// When it was begun.
    pub begun_at: String,
}

/// A backup that was not made.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct FailureBody {
    /// Its name.
    pub id: String,
    /// When that was clear.
    pub at: String,
    /// Why.
    pub reason: String,
}

/// The archive of a node's WAL.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct ArchiveBody {
    /// Whether this node's is needed: the newest backup is of this node.
    pub wanted: bool,
    /// Up to where it is archived; null while nothing is.
    pub archived_lsn: Option<String>,
    /// What is missing; null if nothing is.
    pub gap: Option<String>,
    /// The archiving node; null before the first backup.
    pub node: Option<u16>,
    /// The age of the oldest WAL that has not been archived.
    pub delay_seconds: u64,
    /// Why WAL is not being archived in time; null if it is.
    pub problem: Option<String>,
}

/// `GET /backup/list`
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct ListBody {
    /// The newest first.
    pub backups: Vec<BackupBody>,
}

/// A complete backup.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct BackupBody {
    /// Its name.
    #[schema(example = "20250517T080000Z-2")]
    pub id: String,
    /// The node that was copied.
    pub node: u16,
    /// Everything that was committed until then is in it.
    #[schema(example = "2025-05-17T08:00:10Z")]
    pub point_at: String,
    /// When it was begun.
    pub begun_at: String,
    /// How large it is when it is restored.
    pub bytes: u64,
    /// How large it is in the store.
    pub stored_bytes: u64,
    /// The version of the server.
    pub postgres_version: u32,
    /// The backup before it, if it holds only what has changed since; null if it is whole.
    pub based_on: Option<String>,
}

impl From<&Record> for BackupBody {
    fn from(record: &Record) -> Self {
        Self {
            id: record.id.clone(),
            node: record.copy.node.get(),
            point_at: seconds(record.point_at),
            begun_at: record.begun(),
            bytes: record.restored_bytes(),
            based_on: record.based_on.clone(),
            stored_bytes: record.stored_bytes,
            postgres_version: record.postgres_version,
        }
    }
}

/// `POST /backup/create`
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct CreatedBody {
    /// Its name.
    pub id: String,
    /// The node that is copied: its `GET /backup/status` tells how far it is.
    pub node: u16,
}

/// `POST /backup/cancel`
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct CancelledBody {
    /// The backup that is given up; null if none was being made here.
    pub id: Option<String>,
}

/// `GET /backup/points`
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct PointsBody {
    /// The newest first.
    pub points: Vec<PointBody>,
}

/// A restore point.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct PointBody {
    /// Its name.
    #[schema(example = "before-migration")]
    pub name: String,
    /// Everything that was committed until then is before it.
    #[schema(example = "2025-05-17T08:00:10Z")]
    pub at: String,
    /// The node in whose WAL it is.
    pub node: u16,
}

impl From<&Point> for PointBody {
    fn from(point: &Point) -> Self {
        Self { name: point.name.clone(), at: seconds(point.at), node: point.node.get() }
    }
}
