//! The metadata record that is written when a backup is complete. A backup without a record is not valid.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, bail, ensure};
use serde::{Deserialize, Serialize};
use synapsedb_core::ids::{Incarnation, NodeId};
use synapsedb_core::lsn::Lsn;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use super::store::Store;

/// The format of a full backup.
const FORMAT_FULL: u32 = 1;
/// The format of an incremental backup, which earlier versions cannot restore.
const FORMAT_INCREMENTAL: u32 = 2;
/// The format of a backup with [`Content::Rows`], and the newest that this version reads.
const FORMAT_ROWS: u32 = 3;
/// The directory of a cluster's backups.
pub const BASE: &str = "base";
/// The name of the record in the directory of its backup.
const NAME: &str = "backup.json";

/// A backup: a set of node copies that share one restore point.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// The format of this record.
    pub format: u32,
    /// The backup's ID.
    pub id: String,
    /// The cluster.
    pub cluster_id: uuid::Uuid,
    /// The first node copy. Its fields are at the top level of the JSON object.
    #[serde(flatten)]
    pub copy: NodeCopy,
    /// The other node copies. This version writes none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub other_copies: Vec<NodeCopy>,
    /// The incarnations of all current and former nodes. Restored nodes start new incarnations.
    pub incarnations: BTreeMap<NodeId, Incarnation>,
    /// The version of the server, such as 150018.
    pub postgres_version: u32,
    /// The start time of the backup.
    #[serde(with = "time::serde::rfc3339")]
    pub begun_at: OffsetDateTime,
    /// The backup contains everything that any node had committed by this time.
    #[serde(with = "time::serde::rfc3339")]
    pub point_at: OffsetDateTime,
    /// The base backup, if this backup is incremental.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub based_on: Option<String>,
    /// The full size of the server at that time, if this backup is incremental.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub whole_bytes: Option<u64>,
    /// The uncompressed size.
    pub bytes: u64,
    /// The size in the backup store.
    pub stored_bytes: u64,
    /// Whether the cluster configuration is stored with the backup.
    #[serde(default)]
    pub has_configuration: bool,
}

/// The physical copy of one node's server, and its range in that node's WAL archive.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeCopy {
    /// The node whose server was copied.
    pub node: NodeId,
    /// The incarnation of that node.
    pub incarnation: Incarnation,
    /// The timeline of the WAL.
    pub timeline: u32,
    /// The start of the WAL that a restore needs.
    #[serde(with = "text")]
    pub start_lsn: Lsn,
    /// The restore point, which is the end of the WAL that a restore needs.
    #[serde(with = "text")]
    pub point_lsn: Lsn,
    /// The WAL segment size.
    pub segment_bytes: u64,
    /// The parts of the copy.
    pub parts: Vec<Part>,
}

/// An object of a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Part {
    /// The object's name in the backup's directory.
    pub name: String,
    /// The kind of content.
    pub content: Content,
    /// The uncompressed size.
    pub bytes: u64,
    /// The size of the stored object.
    pub stored_bytes: u64,
    /// The CRC-32C of the object.
    pub crc32c: u32,
}

/// The kind of content that a part stores in compressed form.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Content {
    /// Files of the data directory.
    Data,
    /// Files of the tablespace with this OID.
    Tablespace(u32),
    /// The server's backup manifest.
    Manifest,
    /// The rows of other nodes in the database with this OID, as one entry of `shard_archive.sql` per line.
    Rows(u32),
}

impl Part {
    /// Whether the part holds [`Content::Rows`].
    pub fn has_rows(&self) -> bool {
        matches!(self.content, Content::Rows(_))
    }
}

impl NodeCopy {
    /// The node and incarnation whose WAL archive continues this copy.
    pub fn source(&self) -> (NodeId, Incarnation) {
        (self.node, self.incarnation)
    }
}

impl Record {
    /// All node copies.
    pub fn copies(&self) -> impl Iterator<Item = &NodeCopy> {
        std::iter::once(&self.copy).chain(&self.other_copies)
    }

    /// The name of its restore point in the WAL.
    pub fn label(&self) -> String {
        label(&self.id)
    }

    /// The size of the backup after a restore.
    pub fn restored_bytes(&self) -> u64 {
        let files = self.copy.parts.iter().filter(|part| !part.has_rows());
        self.whole_bytes.unwrap_or(files.map(|part| part.bytes).sum())
    }

    /// The start time, formatted for display.
    pub fn begun(&self) -> String {
        seconds(self.begun_at)
    }
}

/// The name of a restore point in the WAL.
pub fn label(name: &str) -> String {
    format!("synapsedb {name}")
}

/// Formats a timestamp in UTC, to the second.
pub fn seconds(at: OffsetDateTime) -> String {
    let at = at.to_offset(time::UtcOffset::UTC).replace_nanosecond(0).unwrap_or(at);
    at.format(&Rfc3339).unwrap_or_default()
}

/// Writes the record, which makes the backup valid.
pub(crate) async fn write(store: &Store, record: &Record) -> Result<()> {
    let text = serde_json::to_vec_pretty(record)?;
    store.put(&format!("{BASE}/{}/{NAME}", record.id), text).await
}

/// The format of a new record.
pub(crate) fn format(based_on: Option<&Record>, parts: &[Part]) -> u32 {
    if parts.iter().any(Part::has_rows) {
        FORMAT_ROWS
    } else if based_on.is_some() {
        FORMAT_INCREMENTAL
    } else {
        FORMAT_FULL
    }
}

/// The backups that a backup depends on, starting with the full backup.
///
/// # Errors
/// A backup is missing, or the store does not respond.
pub async fn needed_by(store: &Store, record: &Record) -> Result<Vec<Record>> {
    let mut needed: Vec<Record> = Vec::new();
    while let Some(id) = &needed.last().unwrap_or(record).based_on {
        let before = find(store, id).await?;
        let before = before.with_context(|| {
            format!("incremental backup {} depends on backup {id}, which does not exist", record.id)
        })?;
        ensure!(needed.iter().all(|known| known.id != before.id), "backup {id} depends on itself");
        needed.push(before);
    }
    needed.reverse();
    Ok(needed)
}

/// Removes the record, which invalidates the backup. The objects that it referenced become garbage.
pub(crate) async fn remove(store: &Store, id: &str) -> Result<()> {
    store.delete(&format!("{BASE}/{id}/{NAME}")).await
}

/// The backup of this name, if it is complete.
pub async fn find(store: &Store, id: &str) -> Result<Option<Record>> {
    if id.is_empty() || id.contains(['/', '\\']) || id.starts_with('.') {
        return Ok(None);
    }
    let name = format!("{BASE}/{id}/{NAME}");
    let Some(bytes) = store.get(&name).await? else { return Ok(None) };
    let place = || format!("{name} in {} is damaged", store.name());
    let value: serde_json::Value = serde_json::from_slice(&bytes).with_context(place)?;
    let format = value.get("format").and_then(serde_json::Value::as_u64).unwrap_or(0);
    if format > u64::from(FORMAT_ROWS) {
        bail!(
            "backup {id} was taken by a later version of synapsedb (format {format}); upgrade synapsedb to use the \
             backup"
        );
    }
    Ok(Some(serde_json::from_value(value).with_context(place)?))
}

/// The backup of this name, or the newest.
pub async fn pick(store: &Store, id: Option<&str>) -> Result<Record> {
    let found = match id {
        Some(id) => find(store, id.trim()).await?,
        None => all(store).await?.into_iter().next(),
    };
    found.with_context(|| match id {
        Some(id) => format!(
            "there is no complete backup {id} in {}; `synapsedb backup ls` lists the available backups",
            store.name()
        ),
        None => format!(
            "there is no complete backup in {}; `synapsedb backup now` takes one",
            store.name()
        ),
    })
}

/// All complete backups, the newest first.
pub async fn all(store: &Store) -> Result<Vec<Record>> {
    among(store, &store.folders(BASE).await?).await
}

/// The complete backups among these IDs, newest first.
pub(super) async fn among(store: &Store, ids: &[String]) -> Result<Vec<Record>> {
    let mut records = Vec::new();
    for id in ids {
        records.extend(find(store, id).await?);
    }
    records.sort_by_key(|record| std::cmp::Reverse(record.point_at));
    Ok(records)
}

/// Serializes an LSN in PostgreSQL's text format.
mod text {
    use serde::{Deserialize as _, Deserializer, Serializer, de::Error as _};
    use synapsedb_core::lsn::Lsn;

    pub(super) fn serialize<S: Serializer>(lsn: &Lsn, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(lsn)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Lsn, D::Error> {
        String::deserialize(from)?.parse().map_err(D::Error::custom)
    }
}
