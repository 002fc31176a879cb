//! Applies one row change on the slow path: reads and locks the local row, resolves any conflict, and then writes or
//! keeps the row.

use std::time::Duration;

use bytes::Bytes;
use synapsedb_core::change::{Change, OldTuple, Tuple, Value};
use synapsedb_core::conflict::{self, Decision, Facts};
use synapsedb_core::history::{Digest, Visibility};
use synapsedb_core::ids::NodeId;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::time::Timestamp;
use synapsedb_core::version::RowVersion;
use synapsedb_replica::recent::{self, old_values};

use super::conflict_log::Conflict;
use super::statement::{self, VALUES_FROM};
use super::toast::texts;
use super::unique::violated;
use super::{ChangeError, ChangeResult, column};
use crate::plan::{Plan, RowChange, Shape};
use crate::session::Parameter;
use crate::worker::ApplyWorker;

/// How often a row is looked at again because another session was faster.
pub(super) const TRIES_MAX: usize = 8;

/// A row of the local table, locked.
#[derive(Clone)]
pub(super) struct LocalRow {
    /// Its writer, unless it is this very transaction or one that is long forgotten.
    pub(super) version: Option<RowVersion>,
    /// Whether neither the writer nor the transaction had seen the other.
    pub(super) concurrent: bool,
    /// Whether its writer is of this node and has not been decoded yet.
    undecoded: bool,
    /// Whether a later transaction of the same origin wrote it, which only what comes late can meet.
    overtaken: bool,
    /// The row as JSON, unless it is large.
    pub(super) json: Option<String>,
    /// The transaction that has written it here.
    pub(super) xmin: String,
    pub(super) values: Vec<Option<Bytes>>,
}

impl LocalRow {
    /// Its values as the stream would have them.
    pub(super) fn tuple(&self) -> Tuple<'_> {
        texts(&self.values)
    }
}

/// The outcome of writing a new row.
pub(super) enum WriteOutcome {
    Done,
    /// A unique index refuses it: the name of the index.
    Taken(String),
}

impl Plan {
    pub(super) fn row_digest(&self, row: &[Value<'_>]) -> ChangeResult<Digest> {
        let digest = self.keys.as_ref().and_then(|keys| keys.row(row));
        digest
            .ok_or_else(|| ChangeError::row("the change does not contain the complete primary key"))
    }

    /// The name of a row that the server tells; nothing without a whole primary key.
    pub(super) fn local_row_digest(&self, row: &[Option<Bytes>]) -> Option<Digest> {
        let tuple = texts(row.get(VALUES_FROM..)?);
        self.keys.as_ref().and_then(|keys| keys.row(&tuple))
    }

    /// Whether a row has the replication origin of a node, whose transactions may come in groups.
    fn has_node_origin(&self, row: &[Option<Bytes>]) -> ChangeResult<bool> {
        let roident = column(row, 1)?.parse().unwrap_or(0);
        Ok(self.check.node(roident).is_some())
    }
}

impl ApplyWorker<'_> {
    /// The version of every row that the open transaction writes.
    pub(super) fn incoming(&self) -> ChangeResult<RowVersion> {
        let header =
            self.cursor.header().ok_or_else(|| ChangeError::row("no transaction is open"))?;
        Ok(recent::version(self.writer(), header))
    }

    /// The node whose transaction is open.
    pub(super) fn writer(&self) -> NodeId {
        self.row_by_row.replay.origin().unwrap_or(self.source.origin)
    }

    pub(super) async fn apply_row(&mut self, plan: usize, change: &Change<'_>) -> ChangeResult<()> {
        // The fast path fails on a large object whose owner or grantee has not arrived yet.
        if self.plans[plan].is_large_object_table() {
            self.recent.node.scope.await_roles(self.source.origin, self.cursor.current()).await;
        }
        let Some(keys) = &self.plans[plan].keys else {
            return self.keyless(plan, change).await;
        };
        if self.source.is_restored {
            let policy = keys.policy().cloned().unwrap_or_default();
            if Box::pin(self.resolve_restored(plan, &policy, change)).await? {
                return Ok(());
            }
        } else if keys.policy().is_some() {
            return self.apply_with_policy(plan, change).await;
        }
        if self.plans[plan].exact.is_some() && self.repeat_exactly(plan, change).await? {
            return Ok(());
        }
        match change {
            Change::Insert { new, .. } => self.put(plan, new, "insert").await,
            Change::Update { old, new, .. } => {
                let new = &completed(old.as_ref(), new);
                let moved = old.as_ref().map(old_values).filter(|old| {
                    let keys = self.plans[plan].keys.as_ref();
                    keys.is_some_and(|keys| keys.row(old) != keys.row(new))
                });
                match moved {
                    Some(old) => self.move_row(plan, old, new).await,
                    None => self.put(plan, new, "update").await,
                }
            }
            Change::Delete { old, .. } => self.remove(plan, old_values(old)).await,
            Change::Truncate { .. } => Ok(()),
        }
    }

    /// Reads and locks the row with the key of `row`.
    pub(super) async fn read_row(
        &mut self,
        plan: usize,
        row: &[Value<'_>],
    ) -> ChangeResult<Option<LocalRow>> {
        let sql = statement::read(&self.plans[plan], &self.plans[plan].found(1));
        let mut parameters = Vec::new();
        self.plans[plan].push_key(row, &mut parameters);
        self.read_one(plan, &sql, &parameters).await
    }

    /// Reads and locks the first row that `sql` finds.
    pub(super) async fn read_one(
        &mut self,
        plan: usize,
        sql: &str,
        parameters: &[Parameter<'_>],
    ) -> ChangeResult<Option<LocalRow>> {
        let answer = self
            .query_table(plan, sql, parameters, statement::read_width(&self.plans[plan]))
            .await?;
        let first = answer.rows.into_iter().next();
        match first {
            Some(row) => Ok(Some(self.local_row(plan, row).await?)),
            None => Ok(None),
        }
    }

    /// Reads and locks all rows that `sql` finds.
    pub(super) async fn read_all(&mut self, plan: usize, sql: &str) -> ChangeResult<Vec<LocalRow>> {
        let answer =
            self.query_table(plan, sql, &[], statement::read_width(&self.plans[plan])).await?;
        let mut rows = Vec::with_capacity(answer.rows.len());
        for row in answer.rows {
            rows.push(self.local_row(plan, row).await?);
        }
        Ok(rows)
    }

    pub(super) async fn local_row(
        &mut self,
        plan: usize,
        row: Vec<Option<Bytes>>,
    ) -> ChangeResult<LocalRow> {
        let (xmin, json) = (column(&row, 0)?.to_owned(), column(&row, 3).ok().map(str::to_owned));
        let (version, concurrent, undecoded) = match column(&row, 5)? {
            "true" => self.writer_before(plan, &row).await?,
            _ => match self.writer_of(plan, &row)? {
                (Some(stamp), true, false) if self.plans[plan].has_node_origin(&row)? => {
                    let (version, concurrent) = self.writer_in_group(plan, &row, stamp)?;
                    (version, concurrent, false)
                }
                told => told,
            },
        };
        let overtaken = version.map_or(Ok(false), |version| self.is_overtaken_by(version))?;
        let is_frozen =
            (concurrent || overtaken) && self.has_reused_xid(plan, &row, version).await?;
        let (version, concurrent, overtaken) =
            if is_frozen { (None, false, false) } else { (version, concurrent, overtaken) };
        let values: Vec<_> = row.into_iter().skip(VALUES_FROM).collect();
        values.iter().flatten().for_each(|value| self.session.share(value));
        Ok(LocalRow { version, concurrent, undecoded, overtaken, json, xmin, values })
    }

    /// Who wrote a row, whether the open transaction and the writer had not seen each other, and whether the writer is
    /// of this node and has not been decoded yet.
    pub(super) fn writer_of(
        &self,
        plan: usize,
        row: &[Option<Bytes>],
    ) -> ChangeResult<(Option<RowVersion>, bool, bool)> {
        let incoming = self.incoming()?;
        if row.get(1).is_none_or(Option::is_none) || row.get(2).is_none_or(Option::is_none) {
            return Ok((None, false, false));
        }
        let number = |at: usize| -> ChangeResult<i64> {
            column(row, at)?
                .parse()
                .map_err(|_| ChangeError::row("the server returned an invalid number"))
        };
        let (xid, roident, unix_us) = (number(0)?, number(1)?, number(2)?);
        let here = self.recent.node.identity.node;
        let writer = match u32::try_from(roident).unwrap_or(u32::MAX) {
            0 => u16::try_from(number(4)?).ok().and_then(NodeId::new),
            roident => self.plans[plan].check.node(roident),
        };
        // What came here from outside of the cluster is this node's, under another origin.
        let is_own = roident == 0 || writer.is_none();
        let writer = writer.unwrap_or(here);
        let commit_time = Timestamp::from_unix_us(unix_us);
        let restored = self.plans[plan].check.restored;
        if writer == incoming.origin || restored.is_some() {
            let version = RowVersion { commit_time, origin: writer, lsn: Lsn::ZERO };
            let is_unseen = restored.is_some_and(|own| i64::from(own) != roident)
                && commit_time > incoming.commit_time;
            return Ok((Some(version), is_unseen, false));
        }
        let Some(header) = self.cursor.header() else { return Ok((None, false, false)) };
        // What an earlier life of this node wrote has come back with a copy, under another transaction id.
        let xid = u32::try_from(xid).ok().filter(|_| writer == here && is_own);
        // The history cannot tell a global transaction that is not decoded yet from an old commit.
        let seen = match xid.is_some() && self.recent.branches.is_undecoded(commit_time) {
            true => Visibility::Concurrent(None),
            false => self.recent.history().seen(here, &header.vector, writer, commit_time, xid),
        };
        let (lsn, concurrent) = match seen {
            Visibility::Covered => (Lsn::ZERO, false),
            Visibility::Concurrent(lsn) => (lsn.unwrap_or_default(), true),
        };
        let undecoded = seen == Visibility::Concurrent(None);
        let version = RowVersion { commit_time, origin: writer, lsn };
        // A later writer cannot have been seen: also where the history does not reach back, as on a node that has just
        // joined, or for a change that comes out of the quarantine.
        Ok((Some(version), concurrent || version > incoming, undecoded))
    }

    /// Waits until every local delete that can have removed a missing row has been decoded. What is in the WAL but not
    /// on disk is not decoded: a commit of the agent's own takes it there.
    pub(in super::super) async fn await_decoded(&mut self) -> ChangeResult<()> {
        let lsn = self.row_by_row.flusher.flush(&self.recent.node).await?;
        let limit = Duration::from_millis(self.recent.node.config.decode_wait_max_ms);
        Ok(self.recent.wait_decoded(lsn, limit).await?)
    }

    /// Waits until every local write on a row has been decoded. Where the row's writer has been, so have those before
    /// it; but under a row that has just arrived here there may be a local delete.
    pub(super) async fn await_writes(
        &mut self,
        row: Digest,
        here: Option<&LocalRow>,
    ) -> ChangeResult<()> {
        let known = here.is_some_and(|here| !here.undecoded)
            && !self.recent.history().may_have_arrived(row);
        if known { Ok(()) } else { self.await_decoded().await }
    }

    pub(super) fn facts(
        &self,
        plan: usize,
        row: Digest,
        new: &[Value<'_>],
        here: Option<&LocalRow>,
    ) -> Facts {
        let incoming = self.incoming().ok();
        let taken = incoming.and_then(|incoming| self.taken(plan, row, new, incoming));
        let history = self.recent.history();
        let concurrent = here.filter(|here| here.concurrent);
        Facts {
            present: concurrent.and_then(|here| here.version),
            deleted: history.tombstone(row).filter(|delete| !self.is_still_to_come(*delete)),
            taken,
        }
    }

    /// The latest write of another row that takes a unique value from this one, if a write of this version left it.
    pub(super) fn taken(
        &self,
        plan: usize,
        row: Digest,
        new: &[Value<'_>],
        version: RowVersion,
    ) -> Option<RowVersion> {
        let history = self.recent.history();
        let claims = self.plans[plan].keys.iter().flat_map(|keys| keys.claims(new));
        claims.filter_map(|value| history.taken_by(value, row, version)).max()
    }

    /// Whether a write belongs to a later transaction of the same origin. The history has such writes if they were in
    /// flight when the open transaction failed on the fast path.
    fn is_still_to_come(&self, write: RowVersion) -> bool {
        !self.row_by_row.replay.is_active()
            && !self.source.is_restored
            && self
                .incoming()
                .is_ok_and(|incoming| write.origin == incoming.origin && write > incoming)
    }

    /// Ignores a claim that is still to come. For a direct write it counts, because it may hide a concurrent claim.
    async fn effective_claim(&mut self, claim: Option<RowVersion>) -> Option<RowVersion> {
        let claim = claim?;
        (!self.is_still_to_come(claim) || self.is_direct_write().await).then_some(claim)
    }

    /// Whether the open transaction had not seen a delete.
    fn is_unseen(&self, delete: Option<RowVersion>) -> bool {
        let (Some(delete), Some(header)) = (delete, self.cursor.header()) else { return false };
        delete.origin != self.writer() && !header.vector.includes(delete.origin, delete.lsn)
    }

    /// An insert, or an update that does not change the key.
    pub(super) async fn put(
        &mut self,
        plan: usize,
        new: &[Value<'_>],
        verb: &'static str,
    ) -> ChangeResult<()> {
        let row = self.plans[plan].row_digest(new)?;
        let incoming = self.incoming()?;
        for _ in 0..TRIES_MAX {
            let here = self.read_row(plan, new).await?;
            match &here {
                Some(here) if here.overtaken => return Ok(()),
                Some(_) => {}
                None => self.await_decoded().await?,
            }
            self.ensure_no_policy(plan).await?;
            let holds = self.remove_unique_conflicts(plan, new, incoming).await?;
            let mut facts = self.facts(plan, row, new, here.as_ref());
            facts.taken = self.effective_claim(facts.taken).await.max(holds);
            facts.deleted = facts.deleted.max(self.truncated_write(plan, row).await?);
            let unseen_delete = self.is_unseen(facts.deleted);
            let met = met(verb, here.as_ref(), unseen_delete);
            // In a restored stream, only a later write counts as concurrent, and it may appear to have the same origin.
            let decision = match facts.present {
                Some(_) if self.source.is_restored => Decision::Keep,
                _ => conflict::decide(facts, incoming),
            };
            if decision != Decision::Keep
                && self.defend(plan, new, here.as_ref(), unseen_delete).await?
            {
                return Ok(());
            }
            if decision != Decision::Write {
                self.remove_index_conflicts(plan, new).await?;
            }
            match decision {
                Decision::Keep => {
                    if let Some(met) = met {
                        let conflict = Conflict::new(met, "keep_local").remote(new);
                        let conflict = conflict.local(here.as_ref()).deleted(facts.deleted);
                        self.log(plan, conflict).await?;
                    }
                    return Ok(());
                }
                Decision::GiveWay => return self.give_way(plan, new, here, facts.taken).await,
                Decision::Write => match self.write(plan, new, here.as_ref()).await? {
                    WriteOutcome::Done => {
                        if let Some(met) = met {
                            let conflict = Conflict::new(met, "apply_remote").remote(new);
                            let conflict = conflict.local(here.as_ref()).deleted(facts.deleted);
                            self.log(plan, conflict).await?;
                        }
                        return Ok(());
                    }
                    WriteOutcome::Taken(index) => {
                        let winner = self.free_place(plan, new, &index).await?;
                        if winner.is_some() {
                            self.remove_index_conflicts(plan, new).await?;
                            return self.give_way(plan, new, here, winner).await;
                        }
                    }
                },
            }
        }
        Err(ChangeError::row("other sessions keep changing the row"))
    }

    /// The write loses a unique value to a later one: the older row that is here goes.
    pub(super) async fn give_way(
        &mut self,
        plan: usize,
        new: &[Value<'_>],
        here: Option<LocalRow>,
        taken: Option<RowVersion>,
    ) -> ChangeResult<()> {
        let (row, incoming) = (self.plans[plan].row_digest(new)?, self.incoming()?);
        if here.is_some() {
            self.delete_here(plan, new).await?;
        }
        self.recent.history().deleted(row, incoming);
        if let Some(winner) = taken {
            self.record_lost_parent(plan, new, winner);
        }
        let conflict = Conflict::new("unique", "keep_local").remote(new).deleted(taken);
        self.log(plan, conflict.detail("another row took a unique value later")).await
    }

    pub(super) async fn delete_here(&mut self, plan: usize, row: &[Value<'_>]) -> ChangeResult<()> {
        let sql = self.plans[plan].unchecked(&Shape::Delete);
        let mut parameters = Vec::new();
        self.plans[plan].push_key(row, &mut parameters);
        self.query_table(plan, &sql, &parameters, 0).await?;
        Ok(())
    }

    /// Writes the row over the one that is here, or anew.
    pub(super) async fn write(
        &mut self,
        plan: usize,
        new: &[Value<'_>],
        here: Option<&LocalRow>,
    ) -> ChangeResult<WriteOutcome> {
        let width = self.plans[plan].width();
        if new.len() != width {
            return Err(ChangeError::row(format!("a row has {} columns, not {width}", new.len())));
        }
        let left_out =
            match new.contains(&Value::Unchanged) && here.is_none_or(|here| here.concurrent) {
                true => Some(self.fetch_toasted(plan, new).await?),
                false => None,
            };
        let new: Tuple<'_> = match &left_out {
            Some(left_out) => filled(new, &texts(left_out)),
            None => new.to_vec(),
        };
        // Only an insert may say the number of a row.
        let before = here.map(LocalRow::tuple);
        let assigned = self.plans[plan].assigned(before.as_deref().unwrap_or_default(), &new);
        let before = before.as_ref().filter(|row| self.plans[plan].has_other_numbers(row, &new));
        let numbered_anew = before.map(|row| filled(&new, row));
        let change = match (&numbered_anew, here) {
            (Some(row), _) => RowChange::Insert(row),
            (None, Some(_)) => RowChange::Update(&new, &assigned),
            (None, None) => RowChange::Insert(&new),
        };
        let parameters = self.plans[plan].parameters(&change, None);
        let sql = match here.is_some_and(|here| here.concurrent) {
            true => self.plans[plan].replacing(&change.shape()),
            false => self.plans[plan].unchecked(&change.shape()),
        };
        self.session.queue("savepoint written", &[])?;
        if numbered_anew.is_some() {
            self.delete_here(plan, &new).await?;
        }
        self.finish_write(plan, &sql, &parameters).await
    }

    /// Runs the last statement within the savepoint `written`.
    async fn finish_write(
        &mut self,
        plan: usize,
        sql: &str,
        parameters: &[Parameter<'_>],
    ) -> ChangeResult<WriteOutcome> {
        let written = match self.query_table(plan, sql, parameters, 0).await {
            Ok(_) => WriteOutcome::Done,
            // A unique index, or that of an exclusion constraint.
            Err(ChangeError::Row { sqlstate: Some(code), reason })
                if matches!(code.as_str(), "23505" | "23P01") =>
            {
                self.query("rollback to savepoint written", &[]).await?;
                let table = (self.plans[plan].schema.clone(), self.plans[plan].name.clone());
                self.wait_for_index_drop(&table, Some(violated(&reason))).await?;
                WriteOutcome::Taken(violated(&reason).to_owned())
            }
            Err(trouble) => return Err(trouble),
        };
        self.session.queue("release savepoint written", &[])?;
        Ok(written)
    }

    /// An update that changes the primary key: the old row is deleted, the new one is put.
    async fn move_row(
        &mut self,
        plan: usize,
        old: &[Value<'_>],
        new: &[Value<'_>],
    ) -> ChangeResult<()> {
        let incoming = self.incoming()?;
        let before = self.read_row(plan, old).await?;
        self.ensure_no_policy(plan).await?;
        let newer = |here: &LocalRow| {
            here.concurrent && here.version.is_some_and(|version| version > incoming)
        };
        let Some(before) = before.filter(|before| !before.overtaken) else {
            return self.put(plan, new, "move").await;
        };
        if !newer(&before) {
            self.defend_row(plan, &before);
        }
        if before.concurrent {
            let resolution = if newer(&before) { "keep_local" } else { "apply_remote" };
            let conflict = Conflict::new("key_change", resolution).remote(new).local(Some(&before));
            self.log(plan, conflict).await?;
        }
        let carried = filled(new, &before.tuple());
        if newer(&before) {
            return self.put(plan, &carried, "move").await;
        }
        if self.plans[plan].keeps_generated() && self.move_in_place(plan, &before, &carried).await?
        {
            return Ok(());
        }
        self.delete_here(plan, old).await?;
        self.put(plan, &carried, "move").await
    }

    /// Changes the key with an update, which keeps the generated columns. Returns false if there is any conflict.
    async fn move_in_place(
        &mut self,
        plan: usize,
        before: &LocalRow,
        new: &[Value<'_>],
    ) -> ChangeResult<bool> {
        let row = self.plans[plan].row_digest(new)?;
        if before.concurrent
            || self.is_contested(plan, new).await?
            || self.taken(plan, row, new, self.incoming()?).is_some()
        {
            return Ok(false);
        }
        let old = before.tuple();
        let (sql, parameters) = self.plans[plan].by_old_row(&RowChange::Update(&old, new));
        self.session.queue("savepoint written", &[])?;
        Ok(matches!(self.finish_write(plan, &sql, &parameters).await?, WriteOutcome::Done))
    }

    pub(super) async fn remove(&mut self, plan: usize, old: &[Value<'_>]) -> ChangeResult<()> {
        let (row, incoming) = (self.plans[plan].row_digest(old)?, self.incoming()?);
        let here = self.read_row(plan, old).await?;
        self.ensure_no_policy(plan).await?;
        let Some(here) = here else {
            self.await_decoded().await?;
            let deleted = self.recent.history().tombstone(row);
            if self.is_unseen(deleted) {
                let conflict = Conflict::new("delete_delete", "skipped").remote(old);
                self.log(plan, conflict.deleted(deleted)).await?;
            }
            return Ok(());
        };
        if here.overtaken {
            return Ok(());
        }
        let keep = here.concurrent && here.version.is_some_and(|version| version > incoming);
        if !keep && !self.defend_row(plan, &here) {
            self.delete_here(plan, old).await?;
        }
        if here.concurrent {
            let resolution = if keep { "keep_local" } else { "apply_remote" };
            let conflict = Conflict::new("delete_update", resolution).remote(old);
            self.log(plan, conflict.local(Some(&here))).await?;
        }
        Ok(())
    }
}

/// Which conflict a write has met, if any.
fn met(verb: &str, here: Option<&LocalRow>, unseen_delete: bool) -> Option<&'static str> {
    match (verb, here) {
        ("insert", Some(here)) if here.concurrent => Some("insert_insert"),
        (_, Some(here)) if here.concurrent => Some("update_update"),
        ("insert", _) if unseen_delete => Some("insert_delete"),
        (_, _) if unseen_delete => Some("update_delete"),
        (_, _) => None,
    }
}

/// The row with what the old one tells of columns that the update did not send.
pub(super) fn completed<'a>(old: Option<&OldTuple<'a>>, new: &Tuple<'a>) -> Tuple<'a> {
    match old {
        Some(OldTuple::Full(old)) => filled(new, old),
        // A key that is stored out of line is sent only as the old key, whose other columns are null.
        Some(OldTuple::Key(key)) => {
            let sent = key
                .iter()
                .map(|value| if *value == Value::Null { Value::Unchanged } else { *value });
            filled(new, &sent.collect::<Vec<_>>())
        }
        None => new.clone(),
    }
}

/// The row with values of `from` where it has none.
pub(super) fn filled<'a>(new: &[Value<'a>], from: &[Value<'a>]) -> Tuple<'a> {
    let value = |(at, value): (usize, &Value<'a>)| match value {
        Value::Unchanged => from.get(at).copied().unwrap_or(Value::Unchanged),
        Value::Null | Value::Text(_) | Value::Binary(_) => *value,
    };
    new.iter().enumerate().map(value).collect()
}
