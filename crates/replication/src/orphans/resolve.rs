//! The primary's loop: it replays or discards each orphan, records the outcome, and prunes finished terms.
//!
//! The record commits with the replayed rows, so another primary continues exactly where this one stopped.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::Result;
use synapsedb_cluster::replication_service::ReplicationService as _;
use synapsedb_cluster::runtime::tick;
use synapsedb_core::ids::Epoch;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::state::{Command, MemberStatus};
use synapsedb_core::term::{self, OrphanAction, Term};
use synapsedb_core::version::VersionVector;
use synapsedb_pg::client::Client;
use synapsedb_pg::quote;
use synapsedb_pg::wire::backend::ServerError;
use synapsedb_replica::recent::RecentWrites;
use synapsedb_replica::retry_limit::RetryLimit;
use synapsedb_replica::server_errors;
use synapsedb_replica::terms::changes::ChangeReader;
use synapsedb_replica::terms::marker::Acknowledgment;
use synapsedb_replica::terms::scan::Orphan;
use synapsedb_replica::this_node::ThisNode;
use synapsedb_replica::this_node::clock::sql_time;
use synapsedb_spool::{Header, Spool, SpoolError};
use synapsedb_transactions::replay;

use super::gaps::{self, Postponed};
use super::replay::Replayer;
use super::{export, table};
use crate::monitoring::Handle;

const INTERVAL: Duration = Duration::from_millis(250);
const POSITION_TIMEOUT: Duration = Duration::from_millis(500);
/// How long the term of a removed or reseeded node is kept: other members may still be applying its stream.
const DEPARTED_KEPT: Duration = Duration::from_secs(90);
/// How often an orphan that waits for a repair is examined again while this node remains incomplete or suspect.
const POSTPONED_RECHECK: Duration = Duration::from_secs(30);

/// The primary's state for an ended term.
#[derive(Default)]
struct Progress {
    /// The last orphan that is recorded.
    recorded: Lsn,
    /// When the next orphan was last [`Postponed`].
    postponed: Option<Instant>,
    retry_limit: RetryLimit,
    /// Since when nothing remains to be resolved, and what the members must have applied before the term is pruned.
    finished: Option<(Instant, VersionVector)>,
}

/// A replay has failed for a reason outside this node, and has not exceeded the [`RetryLimit`] yet.
#[derive(Debug, thiserror::Error)]
#[error("could not replay an orphan, retrying: {0}")]
struct RetryLater(String);

struct Resolver<'a> {
    recent: &'a RecentWrites,
    replication: &'a Handle,
    progress: BTreeMap<Epoch, Progress>,
    /// In this round, orphans are being replayed or reverted.
    needs_all_shards: bool,
    /// In this round, an orphan waits for the shards of other nodes or for a gap.
    is_waiting: bool,
}

/// Resolves orphans whenever this node is the primary.
///
/// # Errors
/// The server or a spool reports an error that does not concern one orphan; the caller starts the loop again.
pub(crate) async fn run(recent: &RecentWrites, replication: &Handle) -> Result<()> {
    let mut resolver = Resolver {
        recent,
        replication,
        progress: BTreeMap::new(),
        needs_all_shards: false,
        is_waiting: false,
    };
    let mut epoch = Epoch::default();
    loop {
        let state = recent.node.raft.state();
        if std::mem::replace(&mut epoch, state.epoch) != state.epoch {
            resolver.progress.clear();
            recent.terms.resolved.send_replace(VersionVector::new());
        }
        if resolver.may_write() {
            let applied = recent.node.applied.visible();
            for term in state.terms.ended() {
                resolver.term(term).await?;
            }
            recent
                .terms
                .needs_all_shards
                .send_replace(std::mem::take(&mut resolver.needs_all_shards));
            if !std::mem::take(&mut resolver.is_waiting) {
                recent.terms.resolved.send_replace(applied);
            }
        }
        tick::rest(INTERVAL).await;
    }
}

impl Resolver<'_> {
    fn may_write(&self) -> bool {
        self.recent.terms.takes_writes() && self.recent.terms.own_orphans().is_none()
    }

    async fn term(&mut self, term: &Term) -> Result<()> {
        let (recent, life) = (self.recent, (term.node, term.incarnation));
        let open = recent.spools.get(term.node).filter(|(open, _)| *open == term.incarnation);
        let member = recent.node.raft.state().members.get(&term.node).cloned();
        let has_departed = open.is_none()
            && member.is_none_or(|member| {
                member.status == MemberStatus::Removed || member.incarnation > term.incarnation
            });
        let spool = open.map(|(_, spool)| spool).or_else(|| recent.spools.ended().remove(&life));
        let (mut finished_at, mut has_orphans) = (None, false);
        if let Some(spool) = spool {
            let is_own = term.node == recent.node.identity.node;
            let through = match is_own || has_departed {
                true => *spool.tail_watch().borrow(),
                false => recent.node.applied.visible().get(term.node),
            };
            let recorded = self.progress.entry(term.id).or_default().recorded;
            let scan = recent.terms.scan(&spool, through).await?;
            finished_at = scan.finished_at(term.id).filter(|at| *at <= through);
            has_orphans = !scan.orphans().is_empty();
            self.needs_all_shards |=
                !has_departed && scan.unreverted().next().is_some() && recent.node.is_up(term.node);
            let later =
                scan.orphans().iter().filter(|(lsn, _)| recorded < **lsn && **lsn <= through);
            let pending = later.map(|(lsn, orphan)| (*lsn, *orphan)).filter(|(_, orphan)| {
                orphan.term == term.id && orphan.acknowledgment != Acknowledgment::Replay
            });
            let pending: Vec<_> = pending.collect();
            drop(scan);
            if pending.iter().any(|(_, orphan)| orphan.acknowledgment == Acknowledgment::Possible) {
                recent.terms.needs_all_shards.send_replace(true);
                if recent.node.has_shard_owners() {
                    (self.needs_all_shards, self.is_waiting) = (true, true);
                    return Ok(());
                }
            }
            if !pending.is_empty() && !self.try_resolve(term, &spool, &pending).await? {
                self.is_waiting = true;
                return Ok(());
            }
        }
        // Until no write can arrive that is concurrent with an orphan, conflict resolution must know the orphans.
        let stable = recent.history().forgotten().get(term.node);
        if has_departed || finished_at.is_some_and(|at| !has_orphans || at <= stable) {
            self.prune(term, finished_at.filter(|_| !has_departed)).await?;
        }
        Ok(())
    }

    /// Returns false if an orphan must wait until this node is repaired, or its replay must be retried.
    async fn try_resolve(
        &mut self,
        term: &Term,
        spool: &Spool,
        pending: &[(Lsn, Orphan)],
    ) -> Result<bool> {
        let postponed = self.progress.entry(term.id).or_default().postponed;
        if gaps::may_lack_rows(&self.recent.node)
            && postponed.is_some_and(|at| at.elapsed() < POSTPONED_RECHECK)
        {
            return Ok(false);
        }
        let Err(error) = self.resolve(term, spool, pending).await else {
            return Ok(true);
        };
        if error.is::<RetryLater>() {
            tracing::debug!("{error}");
            return Ok(false);
        }
        let reason: Postponed = error.downcast()?;
        if postponed.is_none() {
            tracing::warn!("the orphans of node {} remain on that node: {reason}", term.node);
        }
        self.progress.entry(term.id).or_default().postponed = Some(Instant::now());
        Ok(false)
    }

    async fn resolve(
        &mut self,
        term: &Term,
        spool: &Spool,
        pending: &[(Lsn, Orphan)],
    ) -> Result<()> {
        let client = replay::connect(&self.recent.node, "replay", "5s").await?;
        let (id, node) = (term.id.0.cast_signed(), i32::from(term.node.get()));
        let mut recorded = BTreeMap::<Lsn, bool>::new();
        for row in client.query(include_str!("sql/recorded.sql"), &[&id, &node]).await? {
            recorded.insert(row.get::<_, &str>(0).parse()?, row.get(1));
        }
        let mut replayer = Replayer::new(self.recent, &client, *term);
        replayer.note_replayed(&recorded.keys().copied().collect::<Vec<_>>()).await?;
        let mut first_discarded =
            recorded.iter().find_map(|(lsn, replayed)| (!replayed).then_some(*lsn));
        for (lsn, orphan) in pending {
            anyhow::ensure!(self.may_write(), "this node no longer takes writes");
            gaps::check_orphan(&self.recent.node, spool, *lsn, orphan).await?;
            let is_replayable = orphan.acknowledgment == Acknowledgment::Possible;
            let follows_discarded = first_discarded.is_some_and(|first| first < orphan.read_before);
            let record = PendingOrphan { client: &client, term, spool, lsn: *lsn, orphan };
            let reason = match term::dispose(follows_discarded, is_replayable) {
                _ if recorded.contains_key(lsn) => None,
                OrphanAction::Replay => {
                    let limit = &mut self.progress.entry(term.id).or_default().retry_limit;
                    record.replay(&self.recent.node, &mut replayer, limit).await?
                }
                OrphanAction::Discard if follows_discarded => {
                    Some("it follows a discarded transaction, which it may have read".to_owned())
                }
                OrphanAction::Discard => {
                    Some("its commit did not reach a quorum in time".to_owned())
                }
            };
            if let Some(reason) = reason {
                record.discard(&reason).await?;
                first_discarded = first_discarded.or(Some(*lsn));
            }
            self.progress.entry(term.id).or_default().recorded = *lsn;
        }
        Ok(())
    }

    /// Prunes a finished term once every member has applied what this node has now, including the orphans' records.
    async fn prune(&mut self, term: &Term, finished_at: Option<Lsn>) -> Result<()> {
        let node = &self.recent.node;
        let progress = self.progress.entry(term.id).or_default();
        if progress.finished.is_none() {
            let Ok(own) = self.replication.position_of(node.identity.node, POSITION_TIMEOUT).await
            else {
                return Ok(());
            };
            let members = node.other_members();
            let applied = own.applied.iter().filter(|(origin, _)| members.contains_key(origin));
            let target =
                [(term.node, finished_at.unwrap_or_default()), (node.identity.node, own.published)];
            progress.finished = Some((Instant::now(), applied.chain(target).collect()));
        }
        let Some((since, target)) = &progress.finished else { return Ok(()) };
        let view = node.gossip.view();
        let has_applied = |member| {
            let facts = view.members.get(&member).and_then(|member| member.facts.as_ref());
            let mut needed = target.iter().filter(|(origin, _)| {
                *origin != member && (finished_at.is_some() || *origin != term.node)
            });
            facts.is_some_and(|facts| needed.all(|(origin, lsn)| facts.applied.get(origin) >= lsn))
        };
        let is_due = finished_at.is_some() || since.elapsed() >= DEPARTED_KEPT;
        if !is_due || !node.other_members().into_keys().all(has_applied) {
            return Ok(());
        }
        let days = i32::try_from(node.config.conflict_keep_days).unwrap_or(i32::MAX).min(100_000);
        let kept: Vec<_> =
            node.raft.state().terms.ended().map(|term| term.id.0.cast_signed()).collect();
        node.shared_sql().await?.execute(include_str!("sql/expire.sql"), &[&days, &kept]).await?;
        node.raft.propose(Command::PruneTerm { id: term.id, end: term.end }).await?;
        self.progress.remove(&term.id);
        Ok(())
    }
}

/// An orphan whose outcome is about to be recorded.
struct PendingOrphan<'a> {
    client: &'a Client,
    term: &'a Term,
    spool: &'a Spool,
    lsn: Lsn,
    orphan: &'a Orphan,
}

impl PendingOrphan<'_> {
    /// Replays the orphan and records it, or returns why it conflicts.
    async fn replay(
        &self,
        node: &ThisNode,
        replayer: &mut Replayer<'_>,
        limit: &mut RetryLimit,
    ) -> Result<Option<String>> {
        let (mut reader, header) = ChangeReader::at(self.spool, self.lsn).await?;
        replayer.prepare(&header).await?;
        self.client.batch_execute("begin; select synapsedb.lock_all_shards()").await?;
        let replayed = async {
            let changes = replayer.apply(&mut reader).await?;
            self.commit(&header, None, changes).await
        };
        let Err(error) = replayed.await else {
            return replayer.note_replayed(&[self.lsn]).await.map(|()| None);
        };
        if is_transient(&error) {
            let server = error.downcast_ref::<tokio_postgres::Error>();
            let server = server.and_then(tokio_postgres::Error::as_db_error).map(ServerError::from);
            let Some(server) = server.filter(|server| !server_errors::is_local_condition(server))
            else {
                return Err(error);
            };
            if !limit.is_exceeded(&server, self.lsn, Instant::now()) {
                return Err(RetryLater(server.to_string()).into());
            }
        }
        self.client.batch_execute("rollback").await?;
        Ok(Some(gaps::check_conflict(node, error)?))
    }

    /// Records the orphan as discarded, with its changes as SQL.
    async fn discard(&self, reason: &str) -> Result<()> {
        let (mut reader, header) = ChangeReader::at(self.spool, self.lsn).await?;
        let (node, lsn) = (i32::from(self.term.node.get()), self.lsn.to_string());
        self.client.batch_execute("begin").await?;
        let (mut part, mut changes) = (0_i32, 0);
        while let Some(next) = export::next_part(self.client, &mut reader).await? {
            (part, changes) = (part + 1, changes + next.changes);
            let last = next.last.as_deref().unwrap_or("''");
            let sql = quote::fill(include_str!("sql/record_statements.sql"), &[("last", last)]);
            self.client.execute(sql.as_str(), &[&node, &lsn, &part, &next.text]).await?;
        }
        self.commit(&header, Some(reason), changes).await?;
        tracing::warn!(node, lsn, "discarded a transaction of the former primary: {reason}");
        Ok(())
    }

    async fn commit(&self, header: &Header, reason: Option<&str>, changes: i64) -> Result<()> {
        let (node, term) = (i32::from(self.term.node.get()), self.term.id.0.cast_signed());
        let (lsn, time) = (self.lsn.to_string(), sql_time(header.commit_time));
        let acknowledged = self.orphan.acknowledgment != Acknowledgment::Impossible;
        let sql = include_str!("sql/record.sql");
        table::commit(
            self.client,
            sql,
            &[&node, &lsn, &time, &term, &acknowledged, &reason, &changes],
        )
        .await
    }
}

/// Whether an error is unrelated to the orphan, so that the replay is retried.
fn is_transient(error: &anyhow::Error) -> bool {
    let server = error.downcast_ref::<tokio_postgres::Error>();
    let is_canceled = |code: &str| code == "57014";
    error.is::<SpoolError>()
        || server.is_some_and(|error| {
            error.code().is_none_or(|code| {
                server_errors::is_transient(code.code()) || is_canceled(code.code())
            })
        })
}
