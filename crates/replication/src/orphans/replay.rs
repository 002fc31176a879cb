//! Repeats an orphan on the primary, under row locks, unless one of its rows has changed since.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use anyhow::{Result, bail, ensure};
use synapsedb_core::change::Change;
use synapsedb_core::ids::NodeId;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::term::Term;
use synapsedb_core::time::Timestamp;
use synapsedb_ddl as ddl;
use synapsedb_pg::client::Client;
use synapsedb_pg::pgoutput::{self, Message};
use synapsedb_replica::queries;
use synapsedb_replica::recent::RecentWrites;
use synapsedb_replica::terms::changes::ChangeReader;
use synapsedb_replica::terms::marker::REVERT_ORIGIN;
use synapsedb_replica::this_node::origin::{is_variant, parse_origin_name};
use synapsedb_spool::{Header, Spool};
use synapsedb_transactions::replay::{Replay, StoredVersion, WrittenRows};

/// How many transactions are searched for the earliest commit time, since commit times are not strictly ordered.
const REORDERED_MAX: usize = 256;

/// Replays the orphans of one term, one after the other.
pub(super) struct Replayer<'a> {
    recent: &'a RecentWrites,
    client: &'a Client,
    term: Term,
    /// The commit times of the transactions that replayed earlier orphans of the term.
    replays: BTreeSet<Timestamp>,
    /// The replication origins by local number.
    origins: HashMap<u32, String>,
    /// For each other node, the commit time from which the current orphan has not seen its writes.
    unseen_from: BTreeMap<NodeId, Timestamp>,
    replay: Replay,
}

impl<'a> Replayer<'a> {
    pub(super) fn new(recent: &'a RecentWrites, client: &'a Arc<Client>, term: Term) -> Self {
        Self {
            recent,
            client,
            term,
            replays: BTreeSet::new(),
            origins: HashMap::new(),
            unseen_from: BTreeMap::new(),
            replay: Replay::new(client.clone()),
        }
    }

    /// Records that these orphans of the term have been replayed, by this node or by an earlier primary.
    pub(super) async fn note_replayed(&mut self, orphans: &[Lsn]) -> Result<()> {
        let (term, orphans) = (self.term.id.0.cast_signed(), orphans.iter().map(Lsn::to_string));
        let orphans: Vec<_> = orphans.collect();
        for row in
            self.client.query(include_str!("sql/replayed_at.sql"), &[&term, &orphans]).await?
        {
            self.replays.extend(row.get::<_, Option<i64>>(0).map(Timestamp::from_unix_us));
        }
        Ok(())
    }

    /// Determines which local rows the orphan cannot have seen.
    ///
    /// # Errors
    /// A spool or the server cannot be read, which is unrelated to the orphan.
    pub(super) async fn prepare(&mut self, header: &Header) -> Result<()> {
        let origins = self.client.query(queries::ORIGINS, &[]).await?;
        let origin = |row: &tokio_postgres::Row| Ok((row.get::<_, &str>(0).parse()?, row.get(1)));
        self.origins = origins.iter().map(origin).collect::<Result<_>>()?;
        self.replay.reset(self.recent);
        self.unseen_from.clear();
        for (node, (_, spool)) in self.recent.spools.all() {
            if node != self.term.node {
                self.unseen_from.insert(node, unseen_from(&spool, header).await?);
            }
        }
        Ok(())
    }

    /// Applies the orphan's changes in the open transaction, and returns their number.
    ///
    /// # Errors
    /// The orphan conflicts with the current data, or the server or the spool reports an error.
    pub(super) async fn apply(&mut self, reader: &mut ChangeReader) -> Result<i64> {
        let mut changes = 0;
        while let Some(raw) = reader.next_message().await? {
            match pgoutput::decode(&raw)? {
                Message::LogicalMessage { prefix: ddl::PREFIX, .. } => bail!("it contains DDL"),
                Message::LogicalMessage { .. } if self.replay.adopt_settings(&raw) => {}
                Message::LogicalMessage { .. } => self.replay.repeat_user_message(&raw).await?,
                Message::Change(Change::Truncate { .. }) => bail!("it contains TRUNCATE"),
                Message::Change(change) => {
                    let relation = reader.relation(change.relation())?;
                    let is_partial = self.replay.filter(self.recent, &relation).await?.is_some();
                    ensure!(!is_partial, "it writes a partially stored table");
                    let written = self.replay.write(self.recent, &relation, &change, &raw).await?;
                    self.check(&written)?;
                    changes += 1;
                }
                _ => {}
            }
        }
        let written = self.replay.flush(self.recent).await?;
        self.check(&written)?;
        self.replay.verify(self.recent).await?;
        Ok(changes)
    }

    /// Verifies that the orphan had seen the writers of the rows that it has replaced.
    fn check(&self, written: &[WrittenRows]) -> Result<()> {
        for rows in written {
            ensure!(
                rows.versions().all(|version| self.has_seen(version)),
                "a row of {} was changed after the failover",
                rows.table()
            );
        }
        Ok(())
    }

    fn has_seen(&self, row: &StoredVersion) -> bool {
        let Some(time) = row.commit_time else { return true };
        let here = self.recent.node.identity.node;
        let writer = match self.origins.get(&row.origin) {
            None => Some(here),
            // Such a row has lost its commit time. It can be newer than the orphan if this node's term was later.
            Some(origin) if is_variant(origin, REVERT_ORIGIN) => {
                let state = self.recent.node.raft.state();
                return !state
                    .terms
                    .ended()
                    .any(|term| term.node == here && term.id > self.term.id);
            }
            Some(origin) => parse_origin_name(origin).map(|(node, _)| node),
        };
        let unseen_from = writer.and_then(|writer| self.unseen_from.get(&writer));
        let unseen_from = unseen_from.or_else(|| self.unseen_from.values().min());
        writer == Some(self.term.node)
            || self.replays.contains(&time)
            || unseen_from.is_some_and(|unseen_from| time < *unseen_from)
    }
}

/// The earliest commit time of the transactions in `spool` that the orphan had not seen.
async fn unseen_from(spool: &Spool, orphan: &Header) -> Result<Timestamp> {
    let seen = orphan.vector.get(spool.id().origin);
    let mut reader = ChangeReader::after(spool, Lsn(seen.0.saturating_sub(1)))?;
    let (mut earliest, mut last_seen) = (None, None);
    for _ in 0..REORDERED_MAX {
        match reader.next_transaction().await? {
            Some(header) if header.commit_lsn <= seen => last_seen = Some(header.commit_time),
            Some(Header { commit_time, .. }) => {
                earliest =
                    Some(earliest.map_or(commit_time, |time: Timestamp| time.min(commit_time)));
            }
            None => break,
        }
    }
    let after_seen = last_seen.map(|time| Timestamp(time.0 + 1));
    Ok(earliest.or(after_seen).unwrap_or(orphan.commit_time).min(orphan.commit_time))
}
