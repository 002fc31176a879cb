//! Restores the nodes of a cluster from a backup. Every node gets a copy of the same server, recovered to the same
//! point in time, and starts a new incarnation. No node's existing data is modified until all copies are complete.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, anyhow, ensure};
use futures_util::{StreamExt as _, TryStreamExt as _};
use serde::{Deserialize, Serialize};
use synapsedb_backup::points::Point;
use synapsedb_backup::record::{self, BASE, Content, Record, label};
use synapsedb_backup::retention_lock::RetentionLock;
use synapsedb_backup::store::Store;
use synapsedb_backup::wal::{self, Piece};
use synapsedb_backup::{orphan_periods, parts};
use synapsedb_cluster::identity::Identity;
use synapsedb_cluster::os::files::{publish_dir, remove};
use synapsedb_cluster::postgres::copy::{self, PrivateServer};
use synapsedb_cluster::postgres::{self, OsUser, prepared};
use synapsedb_core::ids::Incarnation;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::time::Timestamp;
use synapsedb_core::version::VersionVector;
use synapsedb_pg::replication as walsender;
use synapsedb_pg::{client, quote};
use synapsedb_replication::seed::{self, SourceNode};
use synapsedb_replication::sql_time;
use time::OffsetDateTime;

use crate::config::AgentConfig;

/// How long the replay of the WAL may take: as long as it was written, at the worst.
const REPLAYED_WITHIN_MS: u64 = 30 * 24 * 3_600_000;
/// For estimates: how fast a server is taken to replay WAL, and how long its starts and stops take together.
const REPLAYED_BYTES_PER_S: u64 = 50 << 20;
const STARTS_S: u64 = 3;
/// How many parts are unpacked at once.
const UNPACKED: usize = 2;

pub mod multi_host;
mod unapplied;

/// The moment to which the cluster returns.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Target {
    /// The end of the backup.
    Backup,
    /// A restore point.
    Point(Point),
    /// What the copied node had at this time.
    Time(#[serde(with = "time::serde::rfc3339")] OffsetDateTime),
    /// The end of what is archived.
    Latest,
    /// What the copied node had committed before this position of its WAL.
    Before(Lsn),
}

/// A backup with the WAL up to the target.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The backup store.
    pub store: Store,
    /// The backup to restore.
    pub record: Record,
    /// The backups before it, if it holds only what has changed since; the whole one first.
    needed: Vec<Record>,
    /// The recovery target.
    pub target: Target,
    /// The archived WAL to replay.
    pub pieces: Vec<Piece>,
}

impl Plan {
    /// Looks whether everything is there.
    ///
    /// # Errors
    /// A part is missing or has another length, or the archived WAL does not reach the target.
    pub async fn new(store: Store, record: Record, target: Target) -> Result<Self> {
        let needed = record::needed_by(&store, &record).await?;
        for record in needed.iter().chain([&record]) {
            check_parts(&store, record).await?;
        }
        let (mut pieces, through) = wal::of_backup(&store, &record).await?;
        match &target {
            Target::Latest => {}
            Target::Before(lsn) => {
                ensure!(
                    through > *lsn,
                    "the archived WAL ends at {through}, but the source node is at {lsn}"
                );
            }
            Target::Backup => pieces.retain(|piece| piece.start < record.point_lsn),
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
                let at = *at;
                let last = pieces.last().map_or(record.point_at, |piece| piece.archived_at);
                ensure!(
                    at <= last,
                    "the WAL is archived only up to {}, which is before the recovery target {}",
                    synapsedb_backup::record::seconds(last),
                    synapsedb_backup::record::seconds(at)
                );
                // Whatever was committed before is in the first piece that was archived after it.
                let needed = pieces.iter().take_while(|piece| piece.archived_at < at).count() + 1;
                pieces.truncate(needed);
            }
        }
        let at = match &target {
            // A drill compares the copy with the node itself.
            Target::Before(_) => None,
            Target::Backup => Some(orphan_periods::Target::Position(record.point_lsn)),
            Target::Point(point) => Some(orphan_periods::Target::Position(point.lsn)),
            Target::Latest => Some(orphan_periods::Target::Position(through)),
            Target::Time(at) => Some(orphan_periods::Target::Time(timestamp(*at))),
        };
        if let Some(at) = at {
            orphan_periods::check(&store, (record.node, record.incarnation), &at).await?;
        }
        Ok(Self { store, record, needed, target, pieces })
    }

    /// How many parts are fetched for each node.
    pub fn parts(&self) -> usize {
        self.needed.iter().chain([&self.record]).map(|record| record.parts.len()).sum()
    }

    /// How much is read from the store for each node.
    pub fn stored_bytes(&self) -> u64 {
        let backups = self.needed.iter().chain([&self.record]).map(|record| record.stored_bytes);
        backups.sum::<u64>() + self.pieces.iter().map(|piece| piece.stored_bytes).sum::<u64>()
    }

    /// About how long it takes for one node: as long as the backups took, and the replay of the WAL.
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

    /// How much each node needs on its disk.
    pub fn bytes(&self) -> u64 {
        // What is put together lies beside the result for a while.
        let together = match &self.needed[..] {
            [] => 0,
            needed => needed.iter().chain([&self.record]).map(|record| record.bytes).sum(),
        };
        self.record.restored_bytes() + together + self.wal_bytes()
    }

    /// Writes the data directory of a server that has yet to replay its WAL: with `recovery.signal`, PostgreSQL does.
    ///
    /// # Errors
    /// The directory has something in it, a part cannot be read, or the disk does not take it.
    pub async fn fetch(
        &self,
        bin_dir: Option<&Path>,
        dir: &Path,
        on_progress: impl FnMut(usize, usize),
    ) -> Result<()> {
        let hold = RetentionLock::acquire(&self.store, &self.record.id).await;
        let fetched = self.lay_out(bin_dir, dir, on_progress).await;
        hold.release().await;
        fetched
    }

    async fn lay_out(
        &self,
        bin_dir: Option<&Path>,
        dir: &Path,
        mut on_progress: impl FnMut(usize, usize),
    ) -> Result<()> {
        synapsedb_cluster::os::files::make_dir(dir, 0o700)?;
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
                let layer = dir.with_extension(format!("layer-{number}"));
                remove(&layer)?;
                synapsedb_cluster::os::files::make_dir(&layer, 0o700)?;
                self.unpack(record, &layer, &mut next).await?;
                layers.push(layer);
            }
            let (bin_dir, dir) = (bin_dir.map(Path::to_owned), dir.to_owned());
            let together = layers.clone();
            tokio::task::spawn_blocking(move || copy::combine(bin_dir.as_deref(), &together, &dir))
                .await
                .context("could not combine the backups")??;
            for layer in &layers {
                remove(layer)?;
            }
        }
        let (timeline, segment) = (self.record.timeline, self.record.segment_bytes);
        wal::lay_out(&self.store, &self.pieces, timeline, segment, &dir.join("pg_wal")).await
    }

    /// Unpacks what one backup holds.
    async fn unpack(&self, record: &Record, dir: &Path, next: &mut impl FnMut()) -> Result<()> {
        let folder = self.store.below(BASE).below(&record.id);
        let parts = record.parts.iter().map(|part| {
            let (folder, dir) = (folder.clone(), dir.to_owned());
            async move {
                let into = match part.content {
                    Content::Data => dir,
                    Content::Tablespace(number) => dir.join(format!("pg_tblspc/{number}")),
                    Content::Manifest => {
                        let path = dir.join("backup_manifest");
                        return parts::read(&folder, part, move |from| {
                            std::io::copy(from, &mut std::fs::File::create(&path)?)?;
                            Ok(())
                        })
                        .await;
                    }
                };
                std::fs::create_dir_all(&into)?;
                parts::read(&folder, part, move |from| parts::unpack(from, &into)).await
            }
        });
        let mut unpacked = futures_util::stream::iter(parts).buffer_unordered(UNPACKED);
        while unpacked.try_next().await?.is_some() {
            next();
        }
        // By it, the server would look for its tablespaces where the copied one has them.
        let map = dir.join("tablespace_map");
        if map.metadata().is_ok_and(|map| map.len() > 0) {
            remove(&map)?;
        }
        Ok(())
    }

    /// The settings by which PostgreSQL replays the WAL to the target.
    pub fn settings(&self) -> Vec<(&'static str, String)> {
        let mut settings = vec![
            // Nobody is let in before it is done.
            ("hot_standby", "off".to_owned()),
            // All there is lies in pg_wal.
            ("restore_command", "false".to_owned()),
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
            Target::Time(at) => settings.push(("recovery_target_time", sql_time(timestamp(*at)))),
            Target::Latest => {}
        }
        settings
    }
}

fn timestamp(at: OffsetDateTime) -> Timestamp {
    Timestamp::from_unix_us(i64::try_from(at.unix_timestamp_nanos() / 1000).unwrap_or(i64::MAX))
}

async fn check_parts(store: &Store, record: &Record) -> Result<()> {
    let folder = store.below(BASE).below(&record.id);
    for part in &record.parts {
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

/// A standalone server, unreachable by clients, for inspecting a restored backup.
pub struct TemporaryServer {
    /// The running server.
    pub server: PrivateServer,
    /// Its configuration.
    pub config: postgres::Config,
}

impl TemporaryServer {
    /// Fetches the backup into a directory beside the data of a node, and replays it.
    ///
    /// # Errors
    /// The store, the disk or PostgreSQL refuses.
    pub async fn start(
        plan: &Plan,
        node: &postgres::Config,
        on_progress: impl FnMut(usize, usize),
    ) -> Result<Self> {
        let mut config = copy::partial(node);
        // The node's own server may run: neither its socket nor its log is this one's.
        let name = config.data_dir.with_extension("run");
        (config.socket_dir, config.log_file) = (name, config.data_dir.with_extension("log"));
        // A subscription in it would take the rows away that are meant for the running cluster.
        config.settings.insert("max_logical_replication_workers".to_owned(), "0".to_owned());
        match replay(plan, &config, on_progress).await {
            Ok(server) => Ok(Self { server, config }),
            Err(error) => Self::clear(&config).and(Err(error)),
        }
    }

    /// Stops it and removes all of it.
    pub async fn end(self) -> Result<()> {
        self.server.stop().await;
        Self::clear(&self.config)
    }

    fn clear(config: &postgres::Config) -> Result<()> {
        [&config.data_dir, &config.socket_dir, &config.log_file]
            .into_iter()
            .try_for_each(|path| remove(path))
    }
}

/// Fetches a backup into a server's data directory, and replays it there. The agent's role has the password of `server`
/// then.
///
/// # Errors
/// The store, the disk or PostgreSQL refuses.
pub(crate) async fn replay(
    plan: &Plan,
    server: &postgres::Config,
    on_progress: impl FnMut(usize, usize),
) -> Result<PrivateServer> {
    let dir = server.data_dir.clone();
    plan.fetch(server.bin_dir.as_deref(), &dir, on_progress).await?;
    // What the agents have set for their own node is not for this one, and would let the first commit wait for others.
    std::fs::write(dir.join("postgresql.auto.conf"), "")?;
    std::fs::write(dir.join("recovery.signal"), "")?;
    // That of a server that an agent is attached to may lie elsewhere.
    if !dir.join("postgresql.conf").exists() {
        std::fs::write(dir.join("postgresql.conf"), "")?;
    }
    if let Some(user) = OsUser::for_server(&server.os_user)? {
        own_all(&user, &dir)?;
    }
    let mut replaying = server.clone();
    let recovery = plan.settings().into_iter().map(|(name, value)| (name.to_owned(), value));
    replaying.settings.extend(recovery);
    replaying.start_timeout_ms = REPLAYED_WITHIN_MS;
    let replayed = PrivateServer::start_trusting(replaying).await.context(
        "could not recover the backup; if the server reports that the recovery target was not reached, the archived \
         WAL ends before the target",
    )?;
    match take_over(&replayed, &server.agent_role).await {
        Ok(()) => Ok(replayed),
        Err(error) => {
            replayed.stop().await;
            Err(error)
        }
    }
}

async fn take_over(server: &PrivateServer, role: &str) -> Result<()> {
    let target = server.target();
    // Their locks would block a dump or a restore test. A global transaction that had committed by the recovery target
    // is applied from the archive of received transactions.
    prepared::roll_back_all(target).await?;
    let client = client::connect(&target.named("synapsedb restore")).await?;
    let password = target.password.as_deref().context("the agent's role has no password")?;
    let sql = format!("alter role {} password {}", quote::ident(role), quote::literal(password));
    client.batch_execute(&sql).await.context("could not set the password of the agent's role")
}

/// A node's restored data, staged next to its current data.
pub struct RestoredNode {
    config: AgentConfig,
    identity: Identity,
    server: postgres::Config,
    spools: PathBuf,
    holds: VersionVector,
    /// Whether it has something to apply that only the copied node had received.
    has_received: bool,
    timeline: u32,
    /// The WAL of its new life must begin behind this.
    pub used: Lsn,
}

impl RestoredNode {
    /// Fetches the backup and replays it.
    ///
    /// # Errors
    /// The store, the disk or PostgreSQL refuses; the node's own data is untouched.
    pub async fn fetch(
        plan: &Plan,
        config: AgentConfig,
        identity: Identity,
        on_progress: impl FnMut(usize, usize),
    ) -> Result<Self> {
        copy::clear(&config.postgres);
        let spools = config.replication.spool_dir.with_extension("restored");
        remove(&spools)?;
        let server = copy::partial(&config.postgres);
        let replayed = replay(plan, &server, on_progress).await?;
        let adopted = async {
            let applied = seed::positions(replayed.target()).await?;
            anyhow::Ok((applied, adopt(&replayed, plan, &identity).await?))
        };
        let adopted = adopted.await;
        replayed.stop().await;
        let (applied, (holds, used, timeline)) = adopted?;
        let limits = config.replication.spool;
        let received = unapplied::lay_out(plan, &applied, &identity, &spools, limits).await?;
        let used = used.max(received.unwrap_or_default());
        let has_received = received.is_some();
        Ok(Self { config, identity, server, spools, holds, has_received, timeline, used })
    }

    /// Begins the WAL of the node's new life behind `used`, which is behind all that any node has.
    ///
    /// # Errors
    /// PostgreSQL refuses; the node's own data is untouched.
    pub async fn begin(&self, copied: SourceNode, used: Lsn) -> Result<Vec<String>> {
        copy::begin_wal_after(&self.server, used, self.timeline)?;
        let server = PrivateServer::start(self.server.clone()).await?;
        let begun = async {
            // The copied node goes on with its own numbers.
            let short = match copied.node == self.identity.node {
                true => Vec::new(),
                // What is still to be applied may have numbers of which the copied node had not heard.
                false => {
                    let given = (!self.has_received).then_some(&[][..]);
                    seed::reseat_sequences(server.target(), given).await?
                }
            };
            let limits = self.config.replication.spool;
            seed::begin_wal(server.target(), &self.identity, &self.spools, limits, &self.holds)
                .await?;
            anyhow::Ok(short)
        };
        let begun = begun.await;
        server.stop().await;
        begun.context("could not initialize replication on the restored server")
    }

    /// Puts it in the place of what the node has. What is interrupted here is done again from the beginning.
    ///
    /// # Errors
    /// The disk refuses.
    pub fn install(&self) -> Result<()> {
        let raft = &self.config.raft.dir;
        remove(raft)?;
        remove(&raft.with_file_name("raft.started"))?;
        for (from, to) in [
            (&self.server.data_dir, &self.config.postgres.data_dir),
            (&self.spools, &self.config.replication.spool_dir),
        ] {
            remove(to)?;
            publish_dir(from, to)?;
        }
        Ok(())
    }

    /// Who the node is from now on.
    pub fn identity(&self) -> &Identity {
        &self.identity
    }
}

/// Makes the replayed server this node's. Answers what it holds, up to where its WAL and that of all others is used,
/// and its timeline.
async fn adopt(
    server: &PrivateServer,
    plan: &Plan,
    identity: &Identity,
) -> Result<(VersionVector, Lsn, u32)> {
    let target = server.target();
    let client = client::connect(&target.named("synapsedb restore")).await?;
    let cluster = identity.cluster_id.to_string();
    client
        .execute("update synapsedb.node set cluster_id = $1::text::uuid", &[&cluster])
        .await
        .context("could not record the cluster ID")?;
    let copied = SourceNode { node: plan.record.node, incarnation: plan.record.incarnation };
    let holds = seed::adopt(target, identity, copied).await?;
    let end = seed::wal_end(target).await?;
    let used = holds.iter().map(|(_, lsn)| lsn).max().unwrap_or_default().max(end);
    let timeline = walsender::identify(target).await?.timeline;
    Ok((holds, used, timeline))
}

/// Returns a node's identity after this restore, with an incarnation later than any in the backup or the cluster.
pub fn next_incarnation(
    record: &Record,
    identity: &Identity,
    restore: uuid::Uuid,
) -> Result<Identity> {
    let known = record.incarnations.get(&identity.node).copied().unwrap_or(Incarnation(0));
    let last = known.0.max(identity.incarnation.0);
    let next = last.checked_add(1).ok_or_else(|| {
        anyhow!("the incarnation number of node {} is out of range", identity.node)
    })?;
    Ok(Identity { incarnation: Incarnation(next), restored: Some(restore), ..identity.clone() })
}

fn own_all(user: &OsUser, path: &Path) -> Result<()> {
    user.own(path)?;
    if path.symlink_metadata()?.is_dir() {
        for entry in std::fs::read_dir(path)? {
            own_all(user, &entry?.path())?;
        }
    }
    Ok(())
}
