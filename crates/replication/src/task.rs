//! Runs the replication tasks: setup, the publisher, fetchers, apply workers (restarted as a group), probes, progress
//! tracking and spool trimming.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow};
use synapsedb_apply::{self as apply, Source};
use synapsedb_cluster::gossip::Facts;
use synapsedb_cluster::runtime::tasks::Shutdown;
use synapsedb_cluster::runtime::tick;
use synapsedb_core::ids::{Incarnation, NodeId};
use synapsedb_core::lsn::Lsn;
use synapsedb_core::version::VersionVector;
use synapsedb_pg::client;
use synapsedb_publisher::globals;
use synapsedb_publisher::stream::{self, fetch};
use synapsedb_publisher::{durability, publish};
use synapsedb_replica::recent::{self, RecentWrites, outcome, rebuild, rewrites};
use synapsedb_replica::this_node::activity::{ActivityTracker, UnreplicatedObjects};
use synapsedb_replica::this_node::progress::progress_of;
use synapsedb_replica::this_node::{ThisNode, timing};
use synapsedb_replica::{bootstrap, guard};
use synapsedb_spool::SpoolError;
use synapsedb_verification::{foreign_keys, gaps, quarantine, recheck, verify};
use tokio::task::JoinSet;

use super::lifecycle::removal;
use super::monitoring::{Handle, Subsystems, conflicts, lag, position, probe, write_detector};
use super::orphans::{api::count_unresolved, resolve, revert, snapshot};
use super::trimming::trim;

/// How often progress is read and reported to the peers, and the spools are trimmed.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);

/// How long after a member's removal another member may be unaware of it, and continue to receive from it.
const REMOVAL_KNOWN_WITHIN: Duration = Duration::from_secs(3);

/// How long the members exchange a removed member's transactions. A member that is down could stay ahead indefinitely.
const HANDED_ROUND_WITHIN: Duration = Duration::from_secs(60);

/// How long the tasks may take to stop after the node's removal, before its server is detached regardless.
const HALT_WITHIN: Duration = Duration::from_secs(3);

/// How often the server is checked for objects that are not replicated.
const LOCAL_LOOKED_AT_EVERY: Duration = Duration::from_secs(2);

/// The maximum number of large objects to count; there may be millions.
const LARGE_OBJECTS_COUNTED_MAX: u64 = 1000;

/// How often the conflict log is trimmed to its limits.
const CONFLICTS_TRIMMED_EVERY: Duration = Duration::from_secs(10);

/// The trim interval in an idle database, where entries only expire.
const IDLE_CONFLICTS_TRIMMED_EVERY: Duration = Duration::from_secs(600);

/// After this many intervals, progress is read even if no transaction has arrived.
const IDLE_PROGRESS_INTERVALS: u32 = 8;

/// Runs replication.
pub struct Task {
    parts: Arc<Subsystems>,
}

impl Task {
    pub(crate) fn new(parts: Arc<Subsystems>) -> Self {
        Self { parts }
    }

    /// Replicates until shutdown.
    ///
    /// # Errors
    /// A spool of another origin is corrupt or cannot be opened, or this node was removed from the cluster. All other
    /// failures are retried.
    pub async fn run(self, stop: Shutdown) -> Result<()> {
        let (parts, node) = (self.parts.clone(), self.parts.recent.node.clone());
        let halt = stop.child_token();
        let mut loops = start(&parts, &halt);
        loop {
            tokio::select! {
                ended = loops.join_next() => {
                    let Some(ended) = ended else { return Ok(()) };
                    ended.map_err(|error| anyhow!("a replication task panicked: {error}"))??;
                    if !stop.is_cancelled() {
                        return Err(anyhow!("a replication task exited unexpectedly"));
                    }
                }
                () = removal::removed(&node.raft, node.identity.node),
                    if !stop.is_cancelled() && node.database().is_main() => {
                    halt.cancel();
                    let ended = async { while loops.join_next().await.is_some() {} };
                    let _ = tokio::time::timeout(HALT_WITHIN, ended).await;
                    loops.shutdown().await;
                    removal::make_standalone(&node).await;
                    return removal::end(node.identity.node);
                }
            }
        }
    }
}

/// Starts the peer services and the tasks.
fn start(parts: &Arc<Subsystems>, stop: &Shutdown) -> JoinSet<Result<()>> {
    let Subsystems { recent, durability, comparisons, .. } = &**parts;
    stream::serve::offer(recent, durability);
    lag::serve(parts);
    position::serve(parts);
    super::monitoring::polled_changes::serve(parts);
    super::monitoring::late_transactions::serve(parts);
    super::monitoring::server_start::serve(parts);
    verify::serve(comparisons);
    synapsedb_replica::this_node::gaps::serve(&recent.node);
    synapsedb_verification::obsolete::serve(&recent.node);
    apply::row_transfer::serve(&recent.node);
    guard::serve(recent);
    outcome::serve(recent);
    durability::interrupted::serve(&parts.durability);
    parts.two_phase.serve();
    parts.sequences.serve();
    snapshot::serve(recent, &Handle::new(parts.clone()));
    let mut loops = JoinSet::new();
    loops.spawn(verify::run(comparisons.clone(), stop.clone()));
    loops.spawn(repeated(parts.clone(), stop.clone(), SessionTask::Verification));
    loops.spawn(repeated(parts.clone(), stop.clone(), SessionTask::Gaps));
    loops.spawn(publisher(parts.clone(), stop.clone()));
    loops.spawn(fetchers(recent.clone(), stop.clone()));
    loops.spawn(generations(recent.clone(), stop.clone()));
    loops.spawn(pending_ddl(recent.clone(), stop.clone()));
    loops.spawn(durability::monitor::run(durability.clone(), recent.clone(), stop.clone()));
    loops.spawn(foreign_keys::run(recent.clone(), stop.clone()));
    loops.spawn(recent::maintenance::run(recent.clone(), stop.clone()));
    loops.spawn(parts.two_phase.clone().run(stop.clone()));
    loops.spawn(parts.flow.clone().run(recent.clone(), stop.clone()));
    loops.spawn(recheck::run(recent.clone(), stop.clone()));
    loops.spawn(repeated(parts.clone(), stop.clone(), SessionTask::Probe));
    if recent.node.database().is_main() {
        loops.spawn(repeated(parts.clone(), stop.clone(), SessionTask::WriteDetector));
        loops.spawn(repeated(parts.clone(), stop.clone(), SessionTask::CommitWatchdog));
    }
    loops.spawn(repeated(parts.clone(), stop.clone(), SessionTask::Progress));
    loops.spawn(repeated(parts.clone(), stop.clone(), SessionTask::Sequences));
    loops.spawn(repeated(parts.clone(), stop.clone(), SessionTask::Unanswered));
    loops.spawn(repeated(parts.clone(), stop.clone(), SessionTask::Globals));
    loops.spawn(repeated(parts.clone(), stop.clone(), SessionTask::ResolveOrphans));
    loops.spawn(repeated(parts.clone(), stop.clone(), SessionTask::RevertOrphans));
    loops
}

/// Waits until the server is available and `what` holds. Returns false on shutdown.
async fn wait_for(
    recent: &RecentWrites,
    stop: &Shutdown,
    what: impl Fn(&ActivityTracker) -> bool,
) -> bool {
    while !stop.is_cancelled() {
        recent.node.postgres.wait_ready(stop).await;
        if what(&recent.node.activity) {
            return !stop.is_cancelled();
        }
        tokio::select! {
            () = stop.cancelled() => {}
            () = tokio::time::sleep(Duration::from_millis(20)) => {}
        }
    }
    false
}

async fn publisher(parts: Arc<Subsystems>, stop: Shutdown) -> Result<()> {
    let recent = &parts.recent;
    let mut backoff = timing::backoff(&recent.node.config);
    let (mut own, mut decoding) = (recent.spools.take_own(), publish::DecodingMode::default());
    while wait_for(recent, &stop, ActivityTracker::is_installed).await {
        let mut writer = match own.take() {
            Some(writer) => writer,
            None => {
                recent.spools.open(recent.node.identity.node, recent.node.identity.incarnation)?
            }
        };
        let before = writer.tail().end_lsn;
        let published = tokio::select! {
            published = publish::run(recent, &parts.durability, &mut writer, &mut decoding, &stop) => published,
            never = super::monitoring::server_start::confirm_in_advance(&parts) => match never {},
        };
        let Err(error) = published else {
            return Ok(());
        };
        if error.is::<guard::SafetyCheckError>() {
            return Err(error);
        }
        recent.node.activity.publish_failed(&error);
        if error.is::<bootstrap::SlotLost>() {
            recent.node.activity.slot_is_lost();
        }
        if publish::is_decoding_error(&error) {
            recent.node.activity.decoding_failed(writer.tail().end_lsn);
        }
        if writer.tail().end_lsn > before {
            backoff.succeeded();
        }
        // After a failed fsync the state on disk is unknown, so the spool is reopened and recovered.
        let failed = matches!(error.downcast_ref(), Some(SpoolError::Failed { .. }));
        own = (!failed).then_some(writer);
        timing::pause(&mut backoff, &stop).await;
    }
    Ok(())
}

/// Runs concurrent DDL in the background. It starts as early as the apply workers, which may wait for it.
async fn pending_ddl(recent: Arc<RecentWrites>, stop: Shutdown) -> Result<()> {
    let mut backoff = timing::backoff(&recent.node.config);
    while wait_for(&recent, &stop, ActivityTracker::is_installed).await {
        let Some(Err(error)) = stop.run_until_cancelled(apply::pending_ddl::run(&recent)).await
        else {
            break;
        };
        tracing::info!("restarting the background DDL: {error:#}");
        timing::pause(&mut backoff, &stop).await;
    }
    Ok(())
}

/// Runs one fetcher per incarnation of each other member; a restored member gets a new one.
async fn fetchers(recent: Arc<RecentWrites>, stop: Shutdown) -> Result<()> {
    let mut state = recent.node.raft.watch();
    let mut running: BTreeMap<NodeId, (Incarnation, Shutdown)> = BTreeMap::new();
    let mut removed: BTreeMap<NodeId, Instant> = BTreeMap::new();
    let mut fetching = JoinSet::new();
    loop {
        state.borrow_and_update();
        let members = recent.node.other_members();
        for origin in running.keys().filter(|node| !members.contains_key(node)) {
            removed.entry(*origin).or_insert_with(Instant::now);
        }
        removed.retain(|origin, since| {
            if !is_handed_round(&recent, *origin, since.elapsed()) {
                return true;
            }
            if let Some((incarnation, token)) = running.remove(origin) {
                token.cancel();
                recent.spools.end(*origin, incarnation);
            }
            false
        });
        for (origin, incarnation) in members {
            if running.get(&origin).is_some_and(|(running, _)| *running == incarnation) {
                continue;
            }
            let token = stop.child_token();
            if let Some((_, old)) = running.insert(origin, (incarnation, token.clone())) {
                old.cancel();
                recent.history().reborn(origin);
            }
            fetching.spawn(fetch::run(recent.clone(), origin, incarnation, token));
        }
        tokio::select! {
            biased;
            () = stop.cancelled() => break,
            changed = state.changed() => changed.context("the cluster state is no longer available")?,
            () = tokio::time::sleep(PROGRESS_INTERVAL), if !removed.is_empty() => {}
            Some(ended) = fetching.join_next() => {
                ended.map_err(|error| anyhow!("a fetcher panicked: {error}"))??;
            }
        }
    }
    while let Some(ended) = fetching.join_next().await {
        ended.map_err(|error| anyhow!("a fetcher panicked: {error}"))??;
    }
    Ok(())
}

/// Whether all members have the same transactions of a node that was removed at `since`. One member may have received
/// its last commits after the others had disconnected, and then forwards them.
fn is_handed_round(recent: &RecentWrites, origin: NodeId, since: Duration) -> bool {
    if since >= HANDED_ROUND_WITHIN {
        return true;
    }
    let view = recent.node.gossip.view();
    let own = recent.spools.get(origin).map(|(_, spool)| *spool.tail_watch().borrow());
    let has_all = |member: &NodeId| {
        let facts = view.members.get(member).and_then(|member| member.facts.as_ref());
        facts.is_some_and(|facts| Some(facts.applied.get(origin)) == own)
    };
    since >= REMOVAL_KNOWN_WITHIN
        && Some(recent.node.applied.durable().get(origin)) == own
        && recent.node.other_members().keys().all(has_all)
}

/// The apply workers start and stop together. After a server failure, the applied positions are read again before any
/// worker resumes, because a crash may have lost the last transactions.
async fn generations(recent: Arc<RecentWrites>, stop: Shutdown) -> Result<()> {
    let mut backoff = timing::backoff(&recent.node.config);
    while !stop.is_cancelled() {
        recent.node.postgres.wait_ready(&stop).await;
        let ended = tokio::select! {
            () = stop.cancelled() => break,
            ended = generation(&recent) => ended,
        };
        match ended {
            // A spool was opened; its apply worker starts with the next generation.
            Ok(()) => backoff.succeeded(),
            Err(error) => {
                tracing::info!("restarting the apply workers: {error:#}");
                timing::pause(&mut backoff, &stop).await;
            }
        }
    }
    Ok(())
}

async fn generation(recent: &Arc<RecentWrites>) -> Result<()> {
    if !recent.node.activity.is_installed() {
        bootstrap::prepare(recent).await?;
        recent.node.activity.installed();
    }
    let mut opened = recent.spools.watch();
    let sources: Vec<Source> = opened
        .borrow_and_update()
        .iter()
        .filter(|(origin, _)| **origin != recent.node.identity.node)
        .map(|(origin, (incarnation, spool))| Source {
            origin: *origin,
            incarnation: *incarnation,
            spool: spool.clone(),
            is_restored: false,
        })
        .collect();
    let members: Vec<_> =
        sources.iter().map(|source| (source.origin, source.incarnation)).collect();
    bootstrap::ensure_origins(&recent.node, members).await?;
    for source in &sources {
        apply::settle_progress(recent, source).await?;
    }
    let (mut visible, durable, _) = read_progress(&recent.node).await?;
    for (node, _) in recent.node.raft.state().members.iter() {
        // The node left after all members had applied its transactions; its origin may have been dropped.
        let is_open = recent.spools.get(*node).is_some();
        if !is_open && removal::is_removed(&recent.node.raft.state(), *node) {
            visible.advance(*node, Lsn(u64::MAX));
        }
    }
    recent.node.applied.reset(visible);
    recent.node.applied.set_durable(durable);
    await_spools(recent).await?;
    if opened.has_changed()? {
        // The apply workers would be restarted as soon as they had logged in.
        return Ok(());
    }
    rebuild::rebuild(recent, &recent.node.applied.visible()).await?;
    apply::restored::apply(recent).await?;
    let mut lanes = JoinSet::new();
    for source in sources {
        lanes.spawn(apply::run(recent.clone(), source));
    }
    tokio::select! {
        changed = opened.changed() => changed.context("the spools were closed"),
        Some(ended) = lanes.join_next() => match ended {
            Ok(Err(error)) => Err(error),
            Ok(Ok(never)) => match never {},
            Err(error) => Err(anyhow!("an apply worker panicked: {error}")),
        },
    }
}

/// Waits until the spools of all members are open, because every apply worker needs their recent writes.
async fn await_spools(recent: &RecentWrites) -> Result<()> {
    let (mut opened, mut state) = (recent.spools.watch(), recent.node.raft.watch());
    loop {
        state.borrow_and_update();
        // Read on every iteration, because a member may start a new incarnation meanwhile.
        let members = recent.node.other_members();
        let open = opened.borrow_and_update().clone();
        let is_open = |(node, life): (&NodeId, &Incarnation)| {
            open.get(node).is_some_and(|(open, _)| open == life)
        };
        if members.iter().all(is_open) {
            return Ok(());
        }
        tokio::select! {
            changed = opened.changed() => changed.context("the spools were closed")?,
            changed = state.changed() => changed.context("the cluster state is no longer available")?,
        }
    }
}

/// The visible and the durable position of every origin, and the end of the local WAL.
async fn read_progress(node: &ThisNode) -> Result<(VersionVector, VersionVector, Lsn)> {
    let client = node.shared_sql().await?;
    progress_of(node, &client).await
}

/// The tasks that each run in one database session, which is reopened after a failure.
#[derive(Clone, Copy)]
enum SessionTask {
    Probe,
    WriteDetector,
    CommitWatchdog,
    Progress,
    Sequences,
    Verification,
    Gaps,
    Unanswered,
    Globals,
    ResolveOrphans,
    RevertOrphans,
}

async fn repeated(parts: Arc<Subsystems>, stop: Shutdown, part: SessionTask) -> Result<()> {
    let (recent, handle) = (parts.recent.clone(), Handle::new(parts.clone()));
    let mut backoff = timing::backoff(&recent.node.config);
    while wait_for(&recent, &stop, ActivityTracker::is_prepared).await {
        let ended = tokio::select! {
            () = stop.cancelled() => break,
            ended = async {
                match part {
                    SessionTask::Probe => probe::run(&recent).await,
                    SessionTask::WriteDetector => write_detector::run(&recent.node).await,
                    SessionTask::CommitWatchdog => durability::interrupted::unblock_publishers(&recent.node).await,
                    SessionTask::Progress => progress(&recent).await,
                    SessionTask::Sequences => parts.sequences.run().await,
                    SessionTask::Unanswered => quarantine::auto_retry::run(&recent).await,
                    SessionTask::Verification => Box::pin(verify::background::run(&parts.comparisons)).await,
                    SessionTask::Gaps => Box::pin(gaps::run(&parts.comparisons)).await,
                    SessionTask::Globals => globals::run(&recent.node).await,
                    SessionTask::ResolveOrphans => resolve::run(&recent, &handle).await,
                    SessionTask::RevertOrphans => revert::run(&recent, &handle).await,
                }
            } => ended,
        };
        match (ended, part) {
            (Err(error), SessionTask::ResolveOrphans) => {
                tracing::warn!(
                    "could not resolve the former primary's orphans, retrying: {error:#}"
                );
            }
            (Err(error), _) => {
                tracing::debug!("reopening a replication session: {error:#}")
            }
            (Ok(()), _) => {}
        }
        if matches!(part, SessionTask::Progress) {
            // This node's position is no longer being reported.
            recent.node.gossip.publish(Facts {
                postgres_ready: false,
                applied: recent.node.applied.durable(),
                received: recent.spools.tails(),
                wal_lsn: Lsn::ZERO,
                ..Facts::default()
            });
        }
        timing::pause(&mut backoff, &stop).await;
    }
    Ok(())
}

async fn progress(recent: &RecentWrites) -> Result<()> {
    let client = recent.node.monitor_sql("progress", &[]).await?;
    // The node must know its gaps before it reports that it is ready.
    synapsedb_replica::this_node::gaps::load(&recent.node).await?;
    let mut trimmed = Instant::now();
    let mut looked: Option<Instant> = None;
    let [mut writes, mut catalog_writes, mut conflict_writes] =
        [(); 3].map(|()| recent.node.writes.watch());
    loop {
        if looked.is_none_or(|at| at.elapsed() >= LOCAL_LOOKED_AT_EVERY)
            && catalog_writes.take_due()
        {
            looked = Some(Instant::now());
            look_at_local(recent, &client).await?;
            recent.marking.check(&client).await?;
            count_unresolved(&recent.node, &client).await?;
            conflicts::kept::count(&recent.node, &client).await?;
        }
        conflict_writes.repeat_if(trimmed.elapsed() >= IDLE_CONFLICTS_TRIMMED_EVERY);
        if trimmed.elapsed() >= CONFLICTS_TRIMMED_EVERY && conflict_writes.take_due() {
            trimmed = Instant::now();
            let days = i32::try_from(recent.node.config.conflict_keep_days).unwrap_or(i32::MAX);
            let rows = i64::try_from(recent.node.config.conflict_rows_max).unwrap_or(i64::MAX);
            client.execute(include_str!("sql/trim_conflicts.sql"), &[&days, &rows]).await?;
        }
        // The queries are pipelined in this order. A quarantined change counts as applied, and must be noticed here
        // before its conflict history is pruned.
        let positions = (recent.node.applied.visible(), recent.spools.tails());
        let ((visible, durable, wal_lsn), held, rewrites) = tokio::try_join!(
            progress_of(&recent.node, &client),
            quarantine::holds(recent, &client),
            rewrites::open(&client),
        )?;
        let durable = without_unconfirmed(recent, &durable);
        writes.repeat_if(
            held || !rewrites.is_empty()
                || visible.iter().any(|(origin, lsn)| durable.get(origin) < lsn),
        );
        recent.node.applied.set_durable(durable);
        publish_facts(recent, wal_lsn);
        let seen = recent::seen_by_undecoded(recent, wal_lsn);
        let stable = recent::forget(recent, held, &seen, wal_lsn).await;
        if recent.terms.retains_spools() {
            trim(recent, &VersionVector::new())?;
        } else {
            trim(recent, &stable)?;
            forget_lives(recent, &client, &stable).await?;
        }
        rewrites::settle(recent, &client, &rewrites, &stable).await?;
        for _ in 0..IDLE_PROGRESS_INTERVALS {
            tick::rest(PROGRESS_INTERVAL).await;
            if writes.take_due()
                || !recent.node.writes.is_idle()
                || client.is_closed()
                || positions != (recent.node.applied.visible(), recent.spools.tails())
            {
                break;
            }
            publish_facts(recent, wal_lsn);
        }
    }
}

/// Limits the server's durable positions to those that the apply workers have confirmed. After a failed commit, the
/// server reports a transaction that the spools must still retain.
fn without_unconfirmed(recent: &RecentWrites, durable: &VersionVector) -> VersionVector {
    let confirmed = recent.node.applied.visible();
    let may_include_abort = apply::aborts_advance_progress(&recent.node);
    let limit = |(origin, lsn): (NodeId, Lsn)| {
        let has_worker = origin != recent.node.identity.node
            && recent.spools.get(origin).is_some()
            && confirmed.get(origin) > Lsn::ZERO;
        (origin, if may_include_abort && has_worker { lsn.min(confirmed.get(origin)) } else { lsn })
    };
    durable.iter().map(limit).collect()
}

fn publish_facts(recent: &RecentWrites, wal_lsn: Lsn) {
    let node = &recent.node;
    let server = &node.scope.server;
    let is_unfit = server.is_unfit.load(Ordering::Relaxed) || server.check_recovered().is_err();
    // Writes to a server whose WAL can no longer be decoded reach no other node.
    let ready = node.activity.is_prepared()
        && !node.activity.has_lost_slot()
        && node.activity.decoding_failure().is_none();
    let ready =
        ready && recent.terms.own_orphans().is_none() && !(node.database().is_main() && is_unfit);
    let received = recent.spools.tails();
    node.gossip
        .publish(Facts { received, ..lag::facts(recent, ready, node.applied.durable(), wal_lsn) });
}

/// Deletes the spools and the origins of former incarnations once all members have seen all their transactions.
async fn forget_lives(
    recent: &RecentWrites,
    client: &client::Client,
    stable: &VersionVector,
) -> Result<()> {
    for ((origin, incarnation), spool) in recent.spools.ended() {
        let tail = *spool.tail_watch().borrow();
        let seen = tail <= stable.get(origin).max(spool.first_available());
        if seen && removal::drop_origin(&recent.node, client, origin, incarnation).await? {
            recent.spools.forget(origin, incarnation);
        }
    }
    Ok(())
}

/// Reports the objects that exist only on this node, because logical decoding does not include them.
async fn look_at_local(recent: &RecentWrites, client: &client::Client) -> Result<()> {
    let most = i64::try_from(LARGE_OBJECTS_COUNTED_MAX).unwrap_or(i64::MAX);
    let row = client.query_one_again(include_str!("sql/not_replicated.sql"), &[&most]).await?;
    let count = |column: usize| u64::try_from(row.get::<_, i64>(column)).unwrap_or_default();
    let databases = row.get(2);
    let found =
        UnreplicatedObjects { large_objects: count(0), unlogged_tables: count(1), databases };
    let before = recent.node.activity.not_replicated();
    if found.large_objects > before.large_objects && before.large_objects == 0 {
        tracing::warn!(
            large_objects = found.large_objects,
            "there are large objects on this node: they are not replicated, so the other nodes receive only the \
             OIDs that rows refer to. Run `synapsedb large-objects enable`"
        );
    }
    recent.node.metrics.not_replicated(&found);
    recent.node.activity.set_not_replicated(found);
    Ok(())
}
