//! Applies one row change on the slow path: reads and locks the local row, resolves any conflict, and then writes or
//! keeps the row.

mod deferrable_key;
mod expression_index;
pub(super) mod keyless;
pub(super) mod local_writes;
mod unique;

use synapsedb_core::change::{Change, Tuple, Value};
use synapsedb_core::conflict::{self, Decision, Facts};
use synapsedb_core::history::Digest;
use synapsedb_core::version::RowVersion;
use synapsedb_replica::recent::old_values;

use super::conflict_log::{Conflict, log_conflict};
use super::original_transaction::is_direct_write;
use super::reader::{LocalRow, RowReader};
use super::target::Target;
use super::toast::{completed, fetch_toasted, filled, texts};
use super::truncate::truncated_write;
use crate::failure::{ChangeError, ChangeResult};
use crate::plan::shape::RowChange;
use crate::session::Parameter;
use local_writes::LocalWrites;
use unique::{record_lost_parent, violated};

/// How often a write is attempted if other sessions keep changing the row.
pub(super) const TRIES_MAX: usize = 8;

/// The outcome of writing a new row.
pub(super) enum WriteOutcome {
    Done,
    /// The row violates the index with this name.
    Taken(String),
}

/// Writes and deletes rows. Unless the caller has applied another policy, the last write wins.
#[derive(Default)]
pub(super) struct RowWriter {
    reader: RowReader,
    local_writes: LocalWrites,
}

impl RowWriter {
    pub(super) fn reader(&mut self) -> &mut RowReader {
        &mut self.reader
    }

    pub(super) fn local_writes(&mut self) -> &mut LocalWrites {
        &mut self.local_writes
    }

    /// Applies a change to a table with a primary key, unless a later write wins.
    pub(super) async fn apply(
        &mut self,
        target: &mut Target<'_>,
        change: &Change<'_>,
    ) -> ChangeResult<()> {
        if target.plan.exact.is_some() && self.apply_by_old_row(target, change).await? {
            return Ok(());
        }
        match change {
            Change::Insert { new, .. } => self.put(target, new, "insert").await,
            Change::Update { old, new, .. } => {
                let new = &completed(old.as_ref(), new);
                let moved = old.as_ref().map(old_values).filter(|old| {
                    let keys = target.plan.keys.as_ref();
                    keys.is_some_and(|keys| keys.row(old) != keys.row(new))
                });
                match moved {
                    Some(old) => self.move_row(target, old, new).await,
                    None => self.put(target, new, "update").await,
                }
            }
            Change::Delete { old, .. } => self.remove(target, old_values(old)).await,
            Change::Truncate { .. } => Ok(()),
        }
    }

    /// An insert, or an update that does not change the key.
    pub(super) async fn put(
        &mut self,
        target: &mut Target<'_>,
        new: &[Value<'_>],
        verb: &'static str,
    ) -> ChangeResult<()> {
        let row = target.plan.row_digest(new)?;
        let incoming = target.incoming();
        for _ in 0..TRIES_MAX {
            let here = self.reader.read_row(target, new).await?;
            match &here {
                Some(here) if here.overtaken => return Ok(()),
                Some(_) => {}
                None => {
                    // An update can insert the row too, and a later delete must then wait for it.
                    target.recent.history().inserts_into(target.plan.digest, incoming);
                    target.recent.history().arrived(row, incoming);
                    target.await_decoded().await?;
                }
            }
            target.ensure_no_policy().await?;
            let holds = self.remove_unique_conflicts(target, new, incoming).await?;
            let mut facts = facts(target, row, new, here.as_ref());
            facts.taken = effective_claim(target, facts.taken).await.max(holds);
            facts.deleted = facts.deleted.max(truncated_write(target, row).await?);
            let unseen_delete = is_unseen(target, facts.deleted);
            let conflict_kind = conflict_kind(verb, here.as_ref(), unseen_delete);
            // In a restored stream, only a later write counts as concurrent, and it may appear to have the same origin.
            let decision = match facts.present {
                Some(_) if target.source.is_restored => Decision::Keep,
                _ => conflict::decide(facts, incoming),
            };
            if decision != Decision::Keep
                && self.local_writes.defend(target, new, here.as_ref(), unseen_delete).await?
            {
                return Ok(());
            }
            if decision != Decision::Write {
                self.remove_index_conflicts(target, new).await?;
            }
            let resolution = match decision {
                Decision::Keep => "keep_local",
                Decision::GiveWay => return discard_loser(target, new, here, facts.taken).await,
                Decision::Write => match write(target, new, here.as_ref()).await? {
                    WriteOutcome::Done => "apply_remote",
                    WriteOutcome::Taken(index) => {
                        let winner = self.resolve_violation(target, new, &index).await?;
                        if winner.is_some() {
                            self.remove_index_conflicts(target, new).await?;
                            return discard_loser(target, new, here, winner).await;
                        }
                        continue;
                    }
                },
            };
            let Some(kind) = conflict_kind else { return Ok(()) };
            let conflict = Conflict::new(kind, resolution).remote(new).local(here.as_ref());
            return log_conflict(target, conflict.deleted(facts.deleted)).await;
        }
        Err(ChangeError::row("other sessions keep changing the row"))
    }

    pub(super) async fn remove(
        &mut self,
        target: &mut Target<'_>,
        old: &[Value<'_>],
    ) -> ChangeResult<()> {
        let (row, incoming) = (target.plan.row_digest(old)?, target.incoming());
        let here = self.reader.read_row(target, old).await?;
        target.ensure_no_policy().await?;
        let Some(here) = here else {
            target.await_decoded().await?;
            let deleted = target.recent.history().tombstone(row);
            if is_unseen(target, deleted) {
                let conflict = Conflict::new("delete_delete", "skipped").remote(old);
                log_conflict(target, conflict.deleted(deleted)).await?;
            }
            return Ok(());
        };
        if here.overtaken {
            return Ok(());
        }
        let keep = here.concurrent && here.version.is_some_and(|version| version > incoming);
        if !keep && !self.local_writes.defend_row(target, &here) {
            target.delete_row(old).await?;
        }
        if here.concurrent {
            let resolution = if keep { "keep_local" } else { "apply_remote" };
            let conflict = Conflict::new("delete_update", resolution).remote(old);
            log_conflict(target, conflict.local(Some(&here))).await?;
        }
        Ok(())
    }

    /// Writes or deletes a row as its policy has decided, unless a later write claims one of its unique values. If a
    /// local session has inserted the row since the decision, the transaction restarts.
    pub(super) async fn write_resolved(
        &mut self,
        target: &mut Target<'_>,
        (row, key, decider): (Digest, &[Value<'_>], RowVersion),
        wanted: Option<&[Value<'_>]>,
        mut locked: Option<&LocalRow>,
    ) -> ChangeResult<()> {
        let was_here = locked.is_some();
        let Some(new) = wanted else {
            return if was_here { target.delete_row(key).await } else { Ok(()) };
        };
        for _ in 0..TRIES_MAX {
            let here = match locked.take() {
                Some(locked) => Some(locked.clone()),
                None => self.reader.read_row(target, new).await?,
            };
            if here.is_some() && !was_here {
                return Err(ChangeError::unmet("a local session wrote the row concurrently"));
            }
            let holds = self.remove_unique_conflicts(target, new, decider).await?;
            let taken = later_claim(target, row, new, decider).max(holds);
            if taken.is_some() {
                return discard_loser(target, new, here, taken).await;
            }
            match write(target, new, here.as_ref()).await? {
                WriteOutcome::Done => return Ok(()),
                WriteOutcome::Taken(index) => {
                    let winner = self.resolve_violation(target, new, &index).await?;
                    if winner.is_some() {
                        return discard_loser(target, new, here, winner).await;
                    }
                }
            }
        }
        Err(ChangeError::row("other sessions keep changing the row"))
    }

    /// Applies an update of the primary key as a delete and an insert.
    async fn move_row(
        &mut self,
        target: &mut Target<'_>,
        old: &[Value<'_>],
        new: &[Value<'_>],
    ) -> ChangeResult<()> {
        let incoming = target.incoming();
        let before = self.reader.read_row(target, old).await?;
        target.ensure_no_policy().await?;
        let newer = |here: &LocalRow| {
            here.concurrent && here.version.is_some_and(|version| version > incoming)
        };
        let Some(before) = before.filter(|before| !before.overtaken) else {
            return self.put(target, new, "move").await;
        };
        if !newer(&before) {
            self.local_writes.defend_row(target, &before);
        }
        if before.concurrent {
            let resolution = if newer(&before) { "keep_local" } else { "apply_remote" };
            let conflict = Conflict::new("key_change", resolution).remote(new).local(Some(&before));
            log_conflict(target, conflict).await?;
        }
        let carried = filled(new, &before.tuple());
        if newer(&before) {
            return self.put(target, &carried, "move").await;
        }
        if target.plan.keeps_generated() && self.move_in_place(target, &before, &carried).await? {
            return Ok(());
        }
        target.delete_row(old).await?;
        self.put(target, &carried, "move").await
    }

    /// Changes the key with an update, which keeps the generated columns. Returns false if there is any conflict.
    async fn move_in_place(
        &mut self,
        target: &mut Target<'_>,
        before: &LocalRow,
        new: &[Value<'_>],
    ) -> ChangeResult<bool> {
        let row = target.plan.row_digest(new)?;
        if before.concurrent
            || self.is_contested(target, new).await?
            || later_claim(target, row, new, target.incoming()).is_some()
        {
            return Ok(false);
        }
        let old = before.tuple();
        let (sql, parameters) = target.plan.by_old_row(&RowChange::Update(&old, new));
        target.session.queue("savepoint written", &[])?;
        Ok(matches!(finish_write(target, &sql, &parameters).await?, WriteOutcome::Done))
    }
}

fn facts(target: &Target<'_>, row: Digest, new: &[Value<'_>], here: Option<&LocalRow>) -> Facts {
    let taken = later_claim(target, row, new, target.incoming());
    let history = target.recent.history();
    let concurrent = here.filter(|here| here.concurrent);
    Facts {
        present: concurrent.and_then(|here| here.version),
        deleted: history.tombstone(row).filter(|delete| !is_future_write(target, *delete)),
        taken,
    }
}

/// The latest write of another row that wins a unique value against this version of the row.
fn later_claim(
    target: &Target<'_>,
    row: Digest,
    new: &[Value<'_>],
    version: RowVersion,
) -> Option<RowVersion> {
    let history = target.recent.history();
    let claims = target.plan.keys.iter().flat_map(|keys| keys.claims(new));
    claims.filter_map(|value| history.taken_by(value, row, version)).max()
}

/// Whether a write belongs to a later transaction of the same origin. The history has such writes if they were in
/// flight when the open transaction failed on the fast path.
fn is_future_write(target: &Target<'_>, write: RowVersion) -> bool {
    !target.replay.is_active()
        && !target.source.is_restored
        && write.origin == target.incoming().origin
        && write > target.incoming()
}

/// Returns the claim, unless it belongs to a later transaction of the same origin. For a direct write, such a claim is
/// returned too, because it may hide a concurrent claim.
async fn effective_claim(target: &Target<'_>, claim: Option<RowVersion>) -> Option<RowVersion> {
    let claim = claim?;
    (!is_future_write(target, claim) || is_direct_write(target).await).then_some(claim)
}

/// Whether the open transaction had not seen a delete.
fn is_unseen(target: &Target<'_>, delete: Option<RowVersion>) -> bool {
    let Some(delete) = delete else { return false };
    delete.origin != target.incoming().origin
        && !target.header.vector.includes(delete.origin, delete.lsn)
}

/// Handles a write that loses a unique value to a later write, by deleting the older local version of its row.
async fn discard_loser(
    target: &mut Target<'_>,
    new: &[Value<'_>],
    here: Option<LocalRow>,
    taken: Option<RowVersion>,
) -> ChangeResult<()> {
    let (row, incoming) = (target.plan.row_digest(new)?, target.incoming());
    if here.is_some() {
        target.delete_row(new).await?;
    }
    target.recent.history().deleted(row, incoming);
    if let Some(winner) = taken {
        record_lost_parent(target, new, winner);
    }
    let whole = filled(new, &here.as_ref().map(LocalRow::tuple).unwrap_or_default());
    let conflict = Conflict::new("unique", "keep_local").remote(new).deleted(taken).keeping(whole);
    log_conflict(target, conflict.detail("another row took a unique value later")).await
}

/// Updates the local row, or inserts the row.
async fn write(
    target: &mut Target<'_>,
    new: &[Value<'_>],
    here: Option<&LocalRow>,
) -> ChangeResult<WriteOutcome> {
    let width = target.plan.width();
    if new.len() != width {
        return Err(ChangeError::row(format!("a row has {} columns, not {width}", new.len())));
    }
    let omitted = match new.contains(&Value::Unchanged) && here.is_none_or(|here| here.concurrent) {
        true => Some(fetch_toasted(target, new).await?),
        false => None,
    };
    let new: Tuple<'_> = match &omitted {
        Some(omitted) => filled(new, &texts(omitted)),
        None => new.to_vec(),
    };
    // Only an insert can set a `GENERATED ALWAYS` identity column.
    let before = here.map(LocalRow::tuple);
    let assigned = target.plan.assigned(before.as_deref().unwrap_or_default(), &new);
    let before = before.as_ref().filter(|row| target.plan.differs_in_identity(row, &new));
    let renumbered = before.map(|row| filled(&new, row));
    let change = match (&renumbered, here) {
        (Some(row), _) => RowChange::Insert(row),
        (None, Some(_)) => RowChange::Update(&new, &assigned),
        (None, None) => RowChange::Insert(&new),
    };
    let parameters = target.plan.parameters(&change, None);
    let sql = match here.is_some_and(|here| here.concurrent) {
        true => target.plan.replacing(&change.shape()),
        false => target.plan.unchecked(&change.shape()),
    };
    target.session.queue("savepoint written", &[])?;
    if renumbered.is_some() {
        target.delete_row(&new).await?;
    }
    finish_write(target, &sql, &parameters).await
}

/// Runs the last statement within the savepoint `written`.
async fn finish_write(
    target: &mut Target<'_>,
    sql: &str,
    parameters: &[Parameter<'_>],
) -> ChangeResult<WriteOutcome> {
    let written = match target.query_table(sql, parameters, 0).await {
        Ok(_) => WriteOutcome::Done,
        // The violation of a unique index or of an exclusion constraint.
        Err(ChangeError::Row { sqlstate: Some(code), reason })
            if matches!(code.as_str(), "23505" | "23P01") =>
        {
            target.query("rollback to savepoint written", &[]).await?;
            target.wait_for_index_drop(violated(&reason)).await?;
            WriteOutcome::Taken(violated(&reason).to_owned())
        }
        Err(error) => return Err(error),
    };
    target.session.queue("release savepoint written", &[])?;
    Ok(written)
}

/// The kind of a write's conflict, if it has one.
fn conflict_kind(verb: &str, here: Option<&LocalRow>, unseen_delete: bool) -> Option<&'static str> {
    match (verb, here) {
        ("insert", Some(here)) if here.concurrent => Some("insert_insert"),
        (_, Some(here)) if here.concurrent => Some("update_update"),
        ("insert", _) if unseen_delete => Some("insert_delete"),
        (_, _) if unseen_delete => Some("update_delete"),
        (_, _) => None,
    }
}
