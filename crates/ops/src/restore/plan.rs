//! The plan of a restore: a backup and the WAL up to a recovery target. It checks them and writes a data directory.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use futures_util::{StreamExt as _, TryStreamExt as _};
use serde::{Deserialize, Serialize};
use synapsedb_backup::points::Point;
use synapsedb_backup::record::{self, BASE, Content, Part, Record, label, seconds};
use synapsedb_backup::retention_lock::RetentionLock;
use synapsedb_backup::store::Store;
use synapsedb_backup::timestamps::{from_postgres, to_postgres};
use synapsedb_backup::wal::{self, ContiguousWal, Piece};
use synapsedb_backup::{orphan_periods, parts, spool_archive, verify};
use synapsedb_cluster::os::files::{make_dir, remove};
use synapsedb_cluster::postgres::{Binaries, copy};
use synapsedb_core::lsn::Lsn;
use synapsedb_replication::sql_time;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

/// For estimates: the assumed WAL replay rate, and the total time of the server's starts and stops.
const REPLAYED_BYTES_PER_S: u64 = 50 << 20;
const STARTS_S: u64 = 3;
/// The number of parts that are unpacked concurrently.
const UNPACKED: usize = 2;

/// The recovery target.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Target {
    /// The end of the backup.
    Backup,
    /// A restore point.
    Point(Point),
    /// The state of the copied node at this time.
    Time(#[serde(with = "time::serde::rfc3339")] OffsetDateTime),
    /// The end of the archive.
    Latest,
    /// The transactions that the copied node had committed before this position of its WAL.
    Before(Lsn),
}

/// A backup with the WAL up to the target.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The backup store.
    pub store: Store,
    /// The backup to restore.
    pub record: Record,
    /// The backups that an incremental backup depends on, starting with the full backup.
    needed: Vec<Record>,
    /// The recovery target.
    pub target: Target,
    /// The archived WAL to replay.
    pub pieces: Vec<Piece>,
    recovers_to: OffsetDateTime,
}

impl Plan {
    /// Selects the WAL for a target, and checks that all objects exist. [`Plan::check`] also reads them.
    ///
    /// # Errors
    /// A part is missing or has another length, or the archived WAL does not reach the target.
    pub async fn new(store: Store, record: Record, target: Target) -> Result<Self> {
        ensure!(
            record.other_copies.is_empty(),
            "backup {} consists of several node copies; upgrade synapsedb to restore it",
            record.id
        );
        let needed = record::needed_by(&store, &record).await?;
        for record in needed.iter().chain([&record]) {
            check_parts(&store, record).await?;
        }
        let ContiguousWal { mut pieces, end: through, resumes_at } =
            wal::of_copy(&store, &record.copy).await?;
        match &target {
            Target::Latest => {}
            Target::Before(lsn) => {
                ensure!(
                    through > *lsn,
                    "the archived WAL ends at {through}, but the source node is at {lsn}"
                );
            }
            Target::Backup => pieces.retain(|piece| piece.start < record.copy.point_lsn),
            Target::Point(point) => {
                ensure!(
                    through >= point.lsn,
                    "the archived WAL ends at {through}, but restore point {} is at {}",
                    point.name,
                    point.lsn
                );
                pieces.retain(|piece| piece.start < point.lsn);
            }
            Target::Time(at) => {
                let count = pieces_until(&store, &record, &pieces, *at).await?;
                pieces.truncate(count);
            }
        }
        let recovers_to = match &target {
            Target::Backup => record.point_at,
            Target::Point(point) => point.at,
            Target::Time(at) => *at,
            Target::Latest | Target::Before(_) => wal::last_commit(&store, &record.copy, &pieces)
                .await?
                .map_or(record.point_at, from_postgres),
        };
        ensure!(
            target != Target::Latest || resumes_at.is_none(),
            "the WAL archive has a gap at {through}, so its end cannot be reached. The latest recovery target before \
             the gap is {}",
            seconds(recovers_to)
        );
        let at = match &target {
            // A restore test compares the copy with the node itself.
            Target::Before(_) => None,
            Target::Backup => Some(orphan_periods::Target::Position(record.copy.point_lsn)),
            Target::Point(point) => Some(orphan_periods::Target::Position(point.lsn)),
            Target::Latest => Some(orphan_periods::Target::Position(through)),
            Target::Time(at) => Some(orphan_periods::Target::Time(to_postgres(*at))),
        };
        if let Some(at) = at {
            orphan_periods::check(&store, record.copy.source(), &at).await?;
        }
        Ok(Self { store, record, needed, target, pieces, recovers_to })
    }

    /// Reads, decrypts and validates every object that the restore needs.
    ///
    /// # Errors
    /// An object is missing or damaged, or the key is wrong.
    pub async fn check(&self) -> Result<()> {
        let Self { store, record, .. } = self;
        verify::base_backup(store, record, |_, _| {}).await?;
        // The WAL for a target time was read in order to select it.
        if !matches!(self.target, Target::Time(_)) {
            wal::scan(store, &record.copy, &self.pieces, |_| true).await?;
        }
        let until = match self.target {
            Target::Backup | Target::Point(_) | Target::Before(_) => return Ok(()),
            Target::Time(at) => Some(to_postgres(at)),
            Target::Latest => None,
        };
        spool_archive::check(store, record.copy.source(), to_postgres(record.begun_at), until).await
    }

    /// Checks that this host can restore a number of copies below `dir`, which need not exist yet.
    ///
    /// # Errors
    /// The backup's major version of PostgreSQL is not installed, or the disk is too small.
    pub fn check_host(&self, bin_dir: Option<&Path>, dir: &Path, copies: u64) -> Result<()> {
        Binaries::find(bin_dir, Some(self.record.postgres_version / 10_000))?;
        let disk = dir.ancestors().find_map(|dir| rustix::fs::statvfs(dir).ok());
        let free = disk.map_or(u64::MAX, |disk| disk.f_bavail.saturating_mul(disk.f_frsize));
        // The last segment is padded, and the new timeline starts with a copy of it.
        let needed = (self.bytes() + 2 * self.record.copy.segment_bytes) * copies;
        ensure!(
            free >= needed,
            "no space left for the restore in {}: {} MiB are required, but {} MiB are free",
            dir.display(),
            needed >> 20,
            free >> 20
        );
        Ok(())
    }

    /// The point in time that the plan recovers to, in UTC. A requested time keeps its fractional seconds.
    pub fn target_time(&self) -> String {
        if let Target::Time(at) = self.target {
            return at.to_offset(time::UtcOffset::UTC).format(&Rfc3339).unwrap_or_default();
        }
        seconds(self.recovers_to)
    }

    /// How many parts are fetched for each node.
    pub fn parts(&self) -> usize {
        self.needed.iter().chain([&self.record]).map(|record| record.copy.parts.len()).sum()
    }

    /// How much is read from the store for each node.
    pub fn stored_bytes(&self) -> u64 {
        let backups = self.needed.iter().chain([&self.record]).map(|record| record.stored_bytes);
        backups.sum::<u64>() + self.pieces.iter().map(|piece| piece.stored_bytes).sum::<u64>()
    }

    /// The estimated duration for one node: the duration of the backups plus the WAL replay.
    pub fn seconds(&self) -> u64 {
        let made = self
            .needed
            .iter()
            .chain([&self.record])
            .map(|record| record.point_at - record.begun_at);
        made.sum::<time::Duration>().whole_seconds().unsigned_abs()
            + self.wal_bytes() / REPLAYED_BYTES_PER_S
            + STARTS_S
    }

    fn wal_bytes(&self) -> u64 {
        let ends = self.pieces.first().zip(self.pieces.last());
        ends.map_or(0, |(first, last)| last.end.bytes_since(first.start))
    }

    /// The disk space that each node needs.
    pub fn bytes(&self) -> u64 {
        // The backups that are being combined temporarily exist in addition to the result.
        let together = match &self.needed[..] {
            [] => 0,
            needed => needed.iter().chain([&self.record]).map(|record| record.bytes).sum(),
        };
        self.record.restored_bytes() + together + self.wal_bytes()
    }

    /// Writes a data directory whose WAL is not replayed yet. `recovery.signal` makes PostgreSQL replay it.
    ///
    /// # Errors
    /// The directory is not empty, a part cannot be read, or a write fails.
    pub async fn fetch(
        &self,
        bin_dir: Option<&Path>,
        dir: &Path,
        on_progress: impl FnMut(usize, usize),
    ) -> Result<()> {
        let hold = RetentionLock::acquire(&self.store, &self.record.id).await;
        let fetched = self.lay_out(bin_dir, dir, on_progress).await;
        hold.release().await;
        let layers = if self.needed.is_empty() { 0 } else { self.needed.len() + 1 };
        fetched.and((0..layers).try_for_each(|number| remove(&layer_dir(dir, number))))
    }

    async fn lay_out(
        &self,
        bin_dir: Option<&Path>,
        dir: &Path,
        mut on_progress: impl FnMut(usize, usize),
    ) -> Result<()> {
        make_dir(dir, 0o700)?;
        ensure!(dir.read_dir()?.next().is_none(), "{} is not empty", dir.display());
        let (mut done, all) = (0, self.parts());
        let mut next = || {
            done += 1;
            on_progress(done, all);
        };
        if self.needed.is_empty() {
            self.unpack(&self.record, dir, &mut next).await?;
        } else {
            let mut layers = Vec::new();
            for (number, record) in self.needed.iter().chain([&self.record]).enumerate() {
                let layer = layer_dir(dir, number);
                remove(&layer)?;
                make_dir(&layer, 0o700)?;
                self.unpack(record, &layer, &mut next).await?;
                layers.push(layer);
            }
            let (bin_dir, dir) = (bin_dir.map(Path::to_owned), dir.to_owned());
            tokio::task::spawn_blocking(move || copy::combine(bin_dir.as_deref(), &layers, &dir))
                .await
                .context("could not combine the backups")??;
        }
        wal::lay_out(&self.store, &self.record.copy, &self.pieces, &dir.join("pg_wal")).await
    }

    /// Unpacks the contents of one backup.
    async fn unpack(&self, record: &Record, dir: &Path, next: &mut impl FnMut()) -> Result<()> {
        let folder = self.store.below(BASE).below(&record.id);
        let parts: Vec<_> = record
            .copy
            .parts
            .iter()
            .map(|part| unpack_part(folder.clone(), part.clone(), dir.to_owned()))
            .collect();
        let mut unpacked = futures_util::stream::iter(parts).buffer_unordered(UNPACKED);
        while unpacked.try_next().await?.is_some() {
            next();
        }
        // This file would make the server use the tablespace locations of the source server.
        let map = dir.join("tablespace_map");
        if map.metadata().is_ok_and(|map| map.len() > 0) {
            remove(&map)?;
        }
        Ok(())
    }

    /// The settings by which PostgreSQL replays the WAL to the target.
    pub fn settings(&self) -> Vec<(&'static str, String)> {
        let mut settings = vec![
            // Accept no connections until recovery has finished.
            ("hot_standby", "off".to_owned()),
            // All WAL is already in pg_wal.
            ("restore_command", "false".to_owned()),
            // The copy must not write into an archive of the source server.
            ("archive_mode", "off".to_owned()),
            ("allow_in_place_tablespaces", "on".to_owned()),
            ("recovery_target_timeline", "current".to_owned()),
            ("recovery_target_action", "promote".to_owned()),
        ];
        match &self.target {
            Target::Before(lsn) => {
                settings.push(("recovery_target_lsn", lsn.to_string()));
                settings.push(("recovery_target_inclusive", "off".to_owned()));
            }
            Target::Backup => settings.push(("recovery_target_name", self.record.label())),
            Target::Point(point) => settings.push(("recovery_target_name", label(&point.name))),
            Target::Time(at) => settings.push(("recovery_target_time", sql_time(to_postgres(*at)))),
            Target::Latest => {}
        }
        settings
    }
}

/// The number of WAL objects that recovery to a time needs. PostgreSQL stops at the first commit after that time, and
/// fails if there is none.
async fn pieces_until(
    store: &Store,
    record: &Record,
    pieces: &[Piece],
    at: OffsetDateTime,
) -> Result<usize> {
    let (target, mut count) = (Some(to_postgres(at)), 0);
    let summary = wal::scan(store, &record.copy, pieces, |summary| {
        count += 1;
        summary.last_commit <= target || pieces[count - 1].end < record.copy.point_lsn
    })
    .await?;
    ensure!(
        summary.last_commit > target,
        "the WAL after backup {} is archived only up to {}, which is before the recovery target {}. `synapsedb backup \
         ls` shows the recoverable time ranges, and the target `latest` recovers to the end of the archive",
        record.id,
        seconds(summary.last_commit.map_or(record.point_at, from_postgres)),
        seconds(at)
    );
    ensure!(
        summary.consistent_at <= target,
        "backup {} ended after the recovery target {} according to the server's clock; choose a later target",
        record.id,
        seconds(at)
    );
    Ok(count)
}

/// The directory into which a backup of an incremental chain is unpacked.
fn layer_dir(dir: &Path, number: usize) -> PathBuf {
    let mut name = dir.file_name().unwrap_or_default().to_owned();
    name.push(format!(".layer-{number}"));
    dir.with_file_name(name)
}

async fn unpack_part(folder: Store, part: Part, dir: PathBuf) -> Result<()> {
    let content = part.content.clone();
    parts::read(&folder, &part, move |from| match content {
        Content::Data => parts::unpack(from, &dir),
        Content::Tablespace(oid) => parts::unpack(from, &dir.join(format!("pg_tblspc/{oid}"))),
        Content::Rows(_) => Ok(()),
        Content::Manifest => {
            std::io::copy(from, &mut std::fs::File::create(dir.join("backup_manifest"))?)?;
            Ok(())
        }
    })
    .await
}

async fn check_parts(store: &Store, record: &Record) -> Result<()> {
    let folder = store.below(BASE).below(&record.id);
    for part in &record.copy.parts {
        let found = folder.length(&part.name).await?;
        ensure!(
            found == Some(part.stored_bytes),
            "{} of backup {} has {} bytes, but was written with {}: restore another backup",
            part.name,
            record.id,
            found.map_or("no".to_owned(), |bytes| bytes.to_string()),
            part.stored_bytes
        );
    }
    Ok(())
}
