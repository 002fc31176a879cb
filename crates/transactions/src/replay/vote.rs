//! The session in which a node locks rows for a transaction of another node, and replays, validates and prepares it.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Instant;

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use synapsedb_cluster::lock_service::{LockError, LockRequest};
use synapsedb_core::change::{Change, Relation};
use synapsedb_core::ids::NodeId;
use synapsedb_core::two_phase::Gid;
use synapsedb_core::version::VersionVector;
use synapsedb_pg::pgoutput::{self, Message};
use synapsedb_pg::quote;
use synapsedb_replica::placement::filter::Disposition;
use synapsedb_replica::recent::RecentWrites;
use synapsedb_replica::this_node::origin::parse_origin_name;

use super::other_shards::OtherShards;
use super::refusal::{Refusal, VoteError, duplicate};
use super::row_locks::RowLocker;
use super::session::{self, text};
use super::transaction::Replay;
use super::truncate::truncate;
use super::versions::VersionCheck;

/// Runs one vote at a time, without timeouts. After an error the caller must roll back. If the caller drops the future
/// of a method, it must terminate the backend and drop the session.
pub(crate) struct VoteSession {
    recent: Arc<RecentWrites>,
    replay: Replay,
    pid: u32,
    /// See [`VersionCheck::decoded_before`].
    decoded_before: u64,
    /// `None` between votes and after an error, so that a failed vote cannot be prepared.
    vote: Option<OpenVote>,
    /// Present while the open transaction holds locks, and has not begun its vote.
    locks: Option<VersionCheck>,
}

struct OpenVote {
    versions: VersionCheck,
    /// Each relation, and its message.
    relations: HashMap<u32, (Arc<Relation>, Vec<u8>)>,
    other_shards: OtherShards,
    is_validated: bool,
}

impl VoteSession {
    /// Opens the session.
    ///
    /// # Errors
    /// The server cannot be reached.
    pub(crate) async fn connect(recent: &Arc<RecentWrites>) -> Result<Self> {
        let mut replay = Replay::new(session::connect(&recent.node, "vote", "0").await?);
        replay.may_prepare = true;
        let rows = replay.session.query("select pg_catalog.pg_backend_pid()").await?;
        let pid = text(rows.first().context("the server returned no process ID")?, 0)?.parse()?;
        Ok(Self { recent: recent.clone(), replay, pid, decoded_before: 0, vote: None, locks: None })
    }

    /// The process ID of the backend.
    pub(crate) fn pid(&self) -> u32 {
        self.pid
    }

    /// Whether the connection is lost.
    pub(crate) fn is_closed(&self) -> bool {
        self.replay.session.client.is_closed()
    }

    /// A counter that rises with every completed statement.
    pub(crate) fn progress(&self) -> Arc<AtomicU64> {
        self.replay.session.progress.clone()
    }

    /// Locks rows for a transaction of `origin`. The locks last until the end of its vote or [`Self::release_locks`].
    ///
    /// # Errors
    /// The session is unusable. After the inner error, it has only the locks of earlier requests.
    pub(crate) async fn lock_rows(
        &mut self,
        origin: NodeId,
        request: &LockRequest,
        arrived: Instant,
    ) -> Result<Result<Vec<usize>, LockError>> {
        let mut versions = match self.locks.take() {
            Some(versions) => versions,
            None => self.start(origin, include_str!("sql/begin_locks.sql")).await?,
        };
        let view = request.view.as_ref();
        versions.seen = view.map(|view| view.seen.clone()).unwrap_or_default();
        let session = &mut self.replay.session;
        // A waiter for a released subtransaction would not notice a later rollback, so a savepoint is not nested.
        let name = request.savepoint.map_or("locks".to_owned(), |n| format!("s{n}"));
        let undo = request.roll_back_to.map(|n| format!("rollback to s{n}; release s{n};"));
        let begin =
            format!("savepoint {name}; set local lock_timeout = {}", request.lock_timeout_ms);
        session.query(&(undo.unwrap_or_default() + &begin)).await?;
        let recent = &self.recent;
        let mut locker = RowLocker { recent, session, versions: &mut versions, view, arrived };
        let result = locker.lock(request).await;
        let end = if result.is_ok() {
            "set local lock_timeout = 0".to_owned()
        } else {
            format!("rollback to {name}")
        };
        session
            .query(&(end + if request.savepoint.is_none() { "; release locks" } else { "" }))
            .await?;
        self.decoded_before = versions.decoded_before;
        self.locks = Some(versions);
        Ok(result)
    }

    /// Ends a transaction that has only locked rows. It commits, because the commit time tells the next locker since
    /// when the rows have been free.
    ///
    /// # Errors
    /// The session is unusable.
    pub(crate) async fn release_locks(&mut self) -> Result<()> {
        self.locks = None;
        self.replay.session.finish_owner_code().await?;
        self.replay.session.query("set local synchronous_commit = off; commit").await.map(drop)
    }

    /// Begins a vote, and inserts its GID into `synapsedb.global_commit`. This node must have applied `seen`.
    ///
    /// # Errors
    /// This node has already committed the transaction, or the server reports an error.
    pub(crate) async fn begin(&mut self, gid: &Gid, seen: &VersionVector) -> Result<(), VoteError> {
        self.vote = None;
        self.vote = Some(self.open(gid, seen).await?);
        Ok(())
    }

    /// Takes the next pgoutput message of the transaction. Its rows may be written later.
    ///
    /// # Errors
    /// This or an earlier change cannot be replayed.
    pub(crate) async fn write(&mut self, message: Bytes) -> Result<(), VoteError> {
        let mut vote = self.vote.take().context("no vote is in progress")?;
        vote.is_validated = false;
        let result = vote.write(&self.recent, &mut self.replay, &message).await;
        self.continue_after(vote, result)
    }

    /// Writes the remaining rows and runs all checks. The transaction stays open.
    ///
    /// # Errors
    /// A change cannot be replayed, or a constraint is violated.
    pub(crate) async fn validate(&mut self) -> Result<(), VoteError> {
        let mut vote = self.vote.take().context("no vote is in progress")?;
        let result = vote.validate(&self.recent, &mut self.replay).await;
        self.continue_after(vote, result)
    }

    /// Prepares the validated transaction. The agent's sessions do not wait for synchronous replication.
    ///
    /// # Errors
    /// The server reports an error. If the connection was lost, the transaction may be prepared nevertheless.
    pub(crate) async fn prepare(&mut self, gid: &Gid) -> Result<()> {
        ensure!(
            self.vote.take().is_some_and(|vote| vote.is_validated),
            "the vote has not been validated"
        );
        let name = quote::literal(&gid.to_string());
        let sql = quote::fill(include_str!("sql/prepare_vote.sql"), &[("gid", &name)]);
        self.replay.session.query(&sql).await.map(drop)
    }

    /// Ends a vote that has not been prepared.
    ///
    /// # Errors
    /// The connection is lost.
    pub(crate) async fn roll_back(&mut self) -> Result<()> {
        (self.vote, self.locks) = (None, None);
        self.replay.reset(&self.recent);
        self.replay.session.query("rollback").await.map(drop)
    }

    async fn open(&mut self, gid: &Gid, seen: &VersionVector) -> Result<OpenVote> {
        let (recent, here) = (&self.recent, self.recent.node.identity.node);
        // A peer can see a local commit before this node's readers do.
        if !recent.own_commits.are_visible(seen.get(here)) {
            recent.own_commits.wait_visible(&recent.node, seen.get(here)).await?;
        }
        let begin = if self.locks.take().is_some() { "reset application_name" } else { "begin" };
        let name = quote::literal(&gid.to_string());
        let sql =
            quote::fill(include_str!("sql/begin_vote.sql"), &[("begin", begin), ("gid", &name)]);
        Ok(OpenVote {
            versions: VersionCheck { seen: seen.clone(), ..self.start(gid.origin(), &sql).await? },
            relations: HashMap::new(),
            other_shards: OtherShards::default(),
            is_validated: false,
        })
    }

    /// Runs a query that returns the rows of `synapsedb.begin_vote()`.
    async fn start(&mut self, origin: NodeId, sql: &str) -> Result<VersionCheck> {
        // The history must be complete.
        for origin in self.recent.spools.all().into_keys() {
            self.recent.wait_rebuilt(origin).await?;
        }
        self.replay.reset(&self.recent);
        let rows = self.replay.session.query(sql).await?;
        let (first, origins) =
            rows.split_first().context("the server returned no transaction ID")?;
        let mut nodes = HashMap::new();
        for row in origins {
            if let Some((node, _)) = parse_origin_name(text(row, 1)?) {
                nodes.insert(text(row, 0)?.parse()?, node);
            }
        }
        Ok(VersionCheck {
            origin,
            seen: VersionVector::new(),
            xid: text(first, 0)?.parse()?,
            nodes,
            copied_before: text(first, 1)?.parse()?,
            decoded_before: self.decoded_before,
            hidden: HashMap::new(),
            late_refusal: None,
        })
    }

    /// Keeps the vote open unless its last step failed.
    fn continue_after(&mut self, vote: OpenVote, result: Result<()>) -> Result<(), VoteError> {
        self.decoded_before = vote.versions.decoded_before;
        let Err(error) = result else {
            self.vote = Some(vote);
            return Ok(());
        };
        let server = error.downcast_ref::<tokio_postgres::Error>();
        let code = server.and_then(tokio_postgres::Error::code).map(|code| code.code());
        if let Some(server) = server.and_then(tokio_postgres::Error::as_db_error)
            && server.table().is_some_and(|table| self.replay.is_partially_stored(table))
            && let Some(failure) = duplicate(server)
        {
            return Err(VoteError::Violation(failure));
        }
        if code.is_some_and(|code| !matches!(code, "23505" | "23P01" | "40P01")) {
            // DDL that ran on this node alone does not change the version of the catalog.
            self.replay.forget_tables();
        }
        Err(error.into())
    }
}

impl OpenVote {
    async fn write(
        &mut self,
        recent: &RecentWrites,
        replay: &mut Replay,
        raw: &Bytes,
    ) -> Result<()> {
        match pgoutput::decode(raw)? {
            Message::Relation(relation) => {
                self.relations.insert(relation.id, (Arc::new(relation), raw.to_vec()));
            }
            Message::Change(Change::Truncate { relations, .. }) => {
                self.flush(recent, replay).await?;
                // The tables that are not replicated have not been described.
                let described = relations.iter().filter_map(|id| self.relations.get(id));
                let names: Vec<_> =
                    described.map(|(it, _)| quote::qualified(&it.schema, &it.name)).collect();
                truncate(recent, &mut replay.session, &mut self.versions, &names).await?;
            }
            Message::Change(change) => {
                let id = change.relation();
                let relation = self.relations.get(&id);
                let (relation, message) =
                    relation.with_context(|| format!("relation {id} was not described"))?;
                if let Some(filter) = replay.filter(recent, relation).await?
                    && filter.disposition(&change) != Disposition::Apply
                {
                    // Archiving can start before the transaction commits.
                    self.other_shards.replacements.push_change(&filter, &change)?;
                    if self.other_shards.carry(id, message, raw) {
                        self.other_shards.flush(&mut replay.session).await?;
                    }
                    return Ok(());
                }
                for rows in replay.write(recent, relation, &change, raw).await? {
                    self.versions.check(recent, &rows).await?;
                }
            }
            Message::Type { .. } => {}
            Message::LogicalMessage { .. } if replay.adopt_settings(raw) => {}
            Message::LogicalMessage { .. } => {
                self.flush(recent, replay).await?;
                replay.repeat_user_message(raw).await?;
            }
            Message::Begin { .. } | Message::Commit { .. } | Message::Origin { .. } => {
                bail!(Refusal::Unsupported("it contains more than row changes".to_owned()))
            }
        }
        Ok(())
    }

    async fn flush(&mut self, recent: &RecentWrites, replay: &mut Replay) -> Result<()> {
        self.other_shards.flush(&mut replay.session).await?;
        for rows in replay.flush(recent).await? {
            self.versions.check(recent, &rows).await?;
        }
        Ok(())
    }

    async fn validate(&mut self, recent: &RecentWrites, replay: &mut Replay) -> Result<()> {
        self.flush(recent, replay).await?;
        replay.verify(recent).await?;
        if let Some(refusal) = self.versions.late_refusal.take() {
            bail!(refusal);
        }
        replay.session.finish_owner_code().await?;
        self.is_validated = true;
        Ok(())
    }
}
