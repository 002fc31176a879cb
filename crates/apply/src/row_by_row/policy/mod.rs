//! Resolves conflicts in a table with a non-default policy, by computing the row from all known writes to it.

mod known_writes;
mod merge;
pub(super) mod restored;
mod row_images;

use bytes::Bytes;
use synapsedb_core::change::{Change, Tuple, Value};
use synapsedb_core::history::{Digest, KnownWrite};
use synapsedb_core::policy::{Effect, Outcome, PolicyDecision};
use synapsedb_core::version::{RowVersion, VersionVector};
use synapsedb_replica::recent::keys::RowKeys;
use synapsedb_replica::recent::rechecks::{Recheck, RecheckTarget};
use synapsedb_replica::recent::{old_values, relation_id, together};

use super::conflict_log::{Conflict, log_conflict};
use super::reader::{LocalRow, await_writes};
use super::replay::{Replay, incoming_version};
use super::target::Target;
use super::toast::{completed, filled};
use super::writer::RowWriter;
use crate::failure::{ChangeError, ChangeResult};
use crate::pipeline::Pipeline;
use crate::plan::Plan;
use crate::session::Parameter;
use known_writes::{KnownWrites, await_visible, ensure_no_new_writes};
use row_images::{RowImageCache, share_row, tuple};

/// The state of policy-based resolution during one attempt to apply a transaction.
#[derive(Default)]
pub(super) struct PolicyResolver {
    /// The writes that the current change was resolved without, because they are not applied yet.
    awaits: VersionVector,
    images: RowImageCache,
}

impl PolicyResolver {
    /// Applies a change. An update of the key counts as a delete and an insert.
    pub(super) async fn apply(
        &mut self,
        target: &mut Target<'_>,
        rows: &mut RowWriter,
        change: &Change<'_>,
    ) -> ChangeResult<()> {
        match change {
            Change::Insert { new, .. } => self.resolve(target, rows, new, Some(new)).await,
            Change::Update { old, new, .. } => {
                let new = &completed(old.as_ref(), new);
                let row = target.plan.row_digest(new)?;
                let before = old.as_ref().map(old_values);
                let left =
                    before.filter(|old| target.plan.row_digest(old).is_ok_and(|old| old != row));
                if let Some(left) = left {
                    self.resolve(target, rows, left, None).await?;
                }
                self.resolve(target, rows, new, Some(new)).await
            }
            Change::Delete { old, .. } => self.resolve(target, rows, old_values(old), None).await,
            Change::Truncate { .. } => Ok(()),
        }
    }

    /// Schedules a recheck of a change for when the writes that its resolution lacked have been applied.
    pub(super) fn schedule_recheck(
        &mut self,
        pipeline: &Pipeline<'_>,
        replay: Replay,
        raw: &Bytes,
    ) -> ChangeResult<()> {
        let awaits = std::mem::take(&mut self.awaits);
        if awaits.is_empty() {
            return Ok(());
        }
        if let Some((relation, _)) = pipeline.plans.named(relation_id(raw)) {
            let change = (relation.clone(), raw.clone());
            let recheck = Recheck::new(
                change,
                incoming_version(pipeline, replay)?,
                RecheckTarget::Met,
                awaits,
            );
            pipeline.recent.rechecks.look_at(vec![recheck]);
        }
        Ok(())
    }

    /// Computes the row with this key from all writes to it. `new` is the row of the change; `None` for a delete.
    async fn resolve(
        &mut self,
        target: &mut Target<'_>,
        rows: &mut RowWriter,
        key: &[Value<'_>],
        new: Option<&[Value<'_>]>,
    ) -> ChangeResult<()> {
        let (row, incoming) = (target.plan.row_digest(key)?, target.incoming());
        // Serializes the apply workers even if there is no row to lock.
        let lock_key = (row.0 as i64).to_string();
        let lock_key = [Parameter::Text(lock_key.as_bytes())];
        target.session.queue(include_str!("sql/lock_row.sql"), &lock_key)?;
        let here = rows.reader().read_row(target, key).await?;
        match target.replay.is_active() {
            true => target.await_decoded().await?,
            false => await_writes(target, row, here.as_ref()).await?,
        }
        let effect = if new.is_some() { Effect::Insert } else { Effect::Delete };
        let Some(known) = self.known_writes(target, row, effect).await? else { return Ok(()) };
        // A row that was committed after the read would be among the known writes, but not be locked.
        if here.is_none() && !known.others.is_empty() {
            await_visible(target, &known).await?;
            if rows.reader().read_row(target, key).await?.is_some() {
                return Err(ChangeError::unmet("the row was inserted concurrently"));
            }
        }
        if is_outlived(target, &known, here.as_ref(), incoming) {
            return Ok(());
        }
        let Plan { keys, digest, .. } = target.plan;
        let now = keys.as_ref().and_then(RowKeys::policy).cloned().unwrap_or_default();
        let writes: Vec<_> = known.all().map(KnownWrite::as_write).collect();
        let decision = target.recent.history().rule(*digest, &now, &writes);
        let PolicyDecision::By(table, outcome) = decision else {
            return self.resolve_by_timestamp(target, rows, (row, key), new, effect).await;
        };
        let is_own = outcome == Outcome::As(incoming);
        let uses_incoming = is_own && !target.replay.has_history();
        let owned = match uses_incoming {
            true => None,
            false => {
                self.resolved_row(target, (row, key), (&table, &outcome), &known, here.as_ref())
                    .await?
            }
        };
        let wanted: Option<Tuple<'_>> = match uses_incoming {
            true => new.map(<[_]>::to_vec),
            false => owned.as_deref().map(|owned| with_local_values(tuple(owned), here.as_ref())),
        };
        let is_unchanged = !uses_incoming && matches_local(here.as_ref(), wanted.as_deref());
        if !is_unchanged {
            let decider = outcome
                .decider()
                .unwrap_or_else(|| known.latest_other().max(Some(incoming)).unwrap_or(incoming));
            let place = (row, key, decider);
            rows.write_resolved(target, place, wanted.as_deref(), here.as_ref()).await?;
            if target.replay.is_active() && here.is_none() {
                ensure_no_new_writes(target, row, &known).await?;
            }
        }
        self.log_resolution(
            target,
            new.unwrap_or(key),
            (&outcome, is_unchanged),
            &known,
            here.as_ref(),
            &table.to_string(),
        )
        .await
    }

    /// Applies last-write-wins, because all writes to the row predate the table's policy.
    async fn resolve_by_timestamp(
        &mut self,
        target: &mut Target<'_>,
        rows: &mut RowWriter,
        (row, key): (Digest, &[Value<'_>]),
        new: Option<&[Value<'_>]>,
        effect: Effect,
    ) -> ChangeResult<()> {
        // A replayed transaction may have written the row more than once.
        let again = match target.replay.has_history() {
            true => Some(self.images.get(target, row, target.incoming())?.new),
            false => None,
        };
        again.iter().flatten().for_each(|row| share_row(target.session, row));
        let again: Option<Option<Tuple<'_>>> =
            again.as_ref().map(|left| left.as_deref().map(tuple));
        let new = again.as_ref().map_or(new, |left| left.as_deref());
        match new {
            Some(new) => rows.put(target, new, verb(effect)).await,
            None => rows.remove(target, key).await,
        }
    }

    async fn log_resolution(
        &mut self,
        target: &mut Target<'_>,
        row: &[Value<'_>],
        (outcome, is_unchanged): (&Outcome, bool),
        known: &KnownWrites,
        here: Option<&LocalRow>,
        policy: &str,
    ) -> ChangeResult<()> {
        let own = known.own.as_write();
        let has_conflict =
            known.others.iter().any(|other| own.is_concurrent_with(&other.as_write()));
        // If another write is pending, the recheck logs the conflict.
        if !has_conflict || !self.awaits.is_empty() {
            return Ok(());
        }
        let resolution = match outcome {
            Outcome::As(version) if *version == known.own.version => "apply_remote",
            Outcome::Folded(_) => "merged",
            _ if is_unchanged => "keep_local",
            Outcome::As(_) => "keep_other",
            Outcome::Merged { .. } => "merged",
            Outcome::Added { .. } => "added",
        };
        let conflict = Conflict::new(kind(known), resolution).remote(row).local(here);
        let settled = together(target.plan.row_digest(row)?, known.all());
        let conflict = conflict.deleted(known.latest_other());
        log_conflict(target, conflict.policy(policy.to_owned(), settled)).await
    }
}

/// Whether a retried change finds a later row whose history has been pruned. All nodes then keep that row.
fn is_outlived(
    target: &Target<'_>,
    known: &KnownWrites,
    here: Option<&LocalRow>,
    incoming: RowVersion,
) -> bool {
    let later = here.and_then(|here| here.version).is_some_and(|version| version > incoming);
    target.replay.is_pruned() && known.others.is_empty() && later
}

/// Fills the columns that the stream has omitted from the local row.
fn with_local_values<'v>(wanted: Tuple<'v>, here: Option<&'v LocalRow>) -> Tuple<'v> {
    match here {
        Some(here) if wanted.contains(&Value::Unchanged) => filled(&wanted, &here.tuple()),
        Some(_) | None => wanted,
    }
}

/// Whether the local row, or its absence, already is the wanted result.
fn matches_local(here: Option<&LocalRow>, wanted: Option<&[Value<'_>]>) -> bool {
    match (here, wanted) {
        (Some(here), Some(wanted)) => here.tuple() == wanted,
        (here, wanted) => here.is_none() && wanted.is_none(),
    }
}

/// The name of an operation in the conflict log.
fn verb(effect: Effect) -> &'static str {
    match effect {
        Effect::Insert => "insert",
        Effect::Update | Effect::Delete => "update",
    }
}

fn kind(known: &KnownWrites) -> &'static str {
    let own = known.own.as_write();
    let mut others = known.others.iter().rev();
    let other = others.find(|other| own.is_concurrent_with(&other.as_write()));
    match (known.own.effect, other.map(|other| other.effect)) {
        (Effect::Insert, Some(Effect::Delete)) => "insert_delete",
        (Effect::Insert, _) => "insert_insert",
        (Effect::Update, Some(Effect::Delete)) => "update_delete",
        (Effect::Update, _) => "update_update",
        (Effect::Delete, Some(Effect::Delete)) => "delete_delete",
        (Effect::Delete, _) => "delete_update",
    }
}
