//! Resolves conflicts in a table with a non-default policy, by computing the row from all known writes to it.

use synapsedb_core::change::{Change, Tuple, Value};
use synapsedb_core::history::{Digest, KnownWrite};
use synapsedb_core::policy::{Effect, Outcome, PolicyDecision};
use synapsedb_core::version::RowVersion;
use synapsedb_replica::recent::keys::RowKeys;
use synapsedb_replica::recent::{old_values, together};

use super::conflict_log::Conflict;
use super::known_writes::KnownWrites;
use super::row::{LocalRow, TRIES_MAX, WriteOutcome, completed};
use super::row_images::{share_row, tuple};
use super::{ChangeError, ChangeResult, column};
use crate::plan::Plan;
use crate::session::Parameter;
use crate::worker::ApplyWorker;

impl ApplyWorker<'_> {
    /// A change of a table with a policy of its own. A change of the key is a delete and an insert.
    pub(super) async fn apply_with_policy(
        &mut self,
        plan: usize,
        change: &Change<'_>,
    ) -> ChangeResult<()> {
        match change {
            Change::Insert { new, .. } => self.rule(plan, new, Some(new)).await,
            Change::Update { old, new, .. } => {
                let new = &completed(old.as_ref(), new);
                let row = self.plans[plan].row_digest(new)?;
                let before = old.as_ref().map(old_values);
                let left = before
                    .filter(|old| self.plans[plan].row_digest(old).is_ok_and(|old| old != row));
                if let Some(left) = left {
                    self.rule(plan, left, None).await?;
                }
                self.rule(plan, new, Some(new)).await
            }
            Change::Delete { old, .. } => self.rule(plan, old_values(old), None).await,
            Change::Truncate { .. } => Ok(()),
        }
    }

    /// Whether the table of a plan without a policy still has none: what has just been written here, and is not decoded
    /// yet, may have seen another one.
    pub(super) async fn ensure_no_policy(&mut self, plan: usize) -> ChangeResult<()> {
        let described = &self.plans[plan];
        if described.keys.as_ref().is_none_or(|keys| keys.policy().is_some()) {
            return Ok(());
        }
        let answer = self.query_table_metadata(plan, include_str!("sql/any_policy.sql")).await?;
        match answer.rows.first().map(|row| column(row, 0)).transpose()? {
            Some("true") => Err(ChangeError::unmet("a conflict policy was set concurrently")),
            _ => Ok(()),
        }
    }

    /// Makes the row with this key what all writes on it make of it. `new` is what the change left; nothing for a
    /// delete.
    async fn rule(
        &mut self,
        plan: usize,
        key: &[Value<'_>],
        new: Option<&[Value<'_>]>,
    ) -> ChangeResult<()> {
        let (row, incoming) = (self.plans[plan].row_digest(key)?, self.incoming()?);
        // One apply worker at a time, also where there is no row to be locked.
        let turn = (row.0 as i64).to_string();
        let turn = [Parameter::Text(turn.as_bytes())];
        self.session.queue(include_str!("sql/lock_row.sql"), &turn)?;
        let here = self.read_row(plan, key).await?;
        match self.row_by_row.replay.is_active() {
            true => self.await_decoded().await?,
            false => self.await_writes(row, here.as_ref()).await?,
        }
        let effect = if new.is_some() { Effect::Insert } else { Effect::Delete };
        let Some(known) = self.known_writes(plan, row, effect).await? else { return Ok(()) };
        // A row may have been committed since it was read: it would be known, and not meant.
        if here.is_none() && !known.others.is_empty() {
            self.await_visible(&known).await?;
            if self.read_row(plan, key).await?.is_some() {
                return Err(ChangeError::unmet("the row was inserted concurrently"));
            }
        }
        if self.is_outlived(&known, here.as_ref(), incoming) {
            return Ok(());
        }
        let Plan { keys, digest, .. } = &self.plans[plan];
        let now = keys.as_ref().and_then(RowKeys::policy).cloned().unwrap_or_default();
        let writes: Vec<_> = known.all().map(KnownWrite::as_write).collect();
        let ruling = self.recent.history().rule(*digest, &now, &writes);
        let PolicyDecision::By(table, outcome) = ruling else {
            return self.by_time(plan, (row, key), new, effect).await;
        };
        let is_own = outcome == Outcome::As(incoming);
        let as_it_came = is_own && !self.row_by_row.replay.has_history();
        let owned = match as_it_came {
            true => None,
            false => {
                self.resolved_row(plan, (row, key), (&table, &outcome), &known, here.as_ref())
                    .await?
            }
        };
        let wanted: Option<Tuple<'_>> = match as_it_came {
            true => new.map(<[_]>::to_vec),
            false => owned.as_deref().map(|owned| told(tuple(owned), here.as_ref())),
        };
        let is_so = !as_it_came && is_as(here.as_ref(), wanted.as_deref());
        if !is_so {
            let decider = outcome
                .decider()
                .unwrap_or_else(|| known.latest_other().max(Some(incoming)).unwrap_or(incoming));
            let place = (row, key, decider);
            self.write_ruled(plan, place, wanted.as_deref(), here.as_ref()).await?;
            if self.row_by_row.replay.is_active() && here.is_none() {
                self.is_still_so(row, &known).await?;
            }
        }
        self.log_ruling(
            plan,
            new.unwrap_or(key),
            (&outcome, is_so),
            &known,
            here.as_ref(),
            &table.to_string(),
        )
        .await
    }

    /// All writes on the row are from before the table had any policy: the latest wins, as the row that is here tells.
    async fn by_time(
        &mut self,
        plan: usize,
        (row, key): (Digest, &[Value<'_>]),
        new: Option<&[Value<'_>]>,
        effect: Effect,
    ) -> ChangeResult<()> {
        // A transaction that is looked at again may have written the row more than once.
        let again = match self.row_by_row.replay.has_history() {
            true => Some(self.row_images(plan, row, self.incoming()?)?.new),
            false => None,
        };
        again.iter().flatten().for_each(|row| share_row(&mut self.session, row));
        let again: Option<Option<Tuple<'_>>> =
            again.as_ref().map(|left| left.as_deref().map(tuple));
        let new = again.as_ref().map_or(new, |left| left.as_deref());
        match new {
            Some(new) => self.put(plan, new, verb(effect)).await,
            None => self.remove(plan, key).await,
        }
    }

    /// Whether a change comes late, when what it met is forgotten, which left a later row: that stays, alike on both
    /// sides.
    fn is_outlived(
        &self,
        known: &KnownWrites,
        here: Option<&LocalRow>,
        incoming: RowVersion,
    ) -> bool {
        let later = here.and_then(|here| here.version).is_some_and(|version| version > incoming);
        self.row_by_row.replay.is_pruned() && known.others.is_empty() && later
    }

    async fn log_ruling(
        &mut self,
        plan: usize,
        row: &[Value<'_>],
        (outcome, is_so): (&Outcome, bool),
        known: &KnownWrites,
        here: Option<&LocalRow>,
        policy: &str,
    ) -> ChangeResult<()> {
        let own = known.own.as_write();
        let met = known.others.iter().any(|other| own.is_concurrent_with(&other.as_write()));
        // What waits for another write is told when it is looked at again.
        if !met || !self.row_by_row.awaits.is_empty() {
            return Ok(());
        }
        let resolution = match outcome {
            Outcome::As(version) if *version == known.own.version => "apply_remote",
            Outcome::Folded(_) => "merged",
            _ if is_so => "keep_local",
            Outcome::As(_) => "keep_other",
            Outcome::Merged { .. } => "merged",
            Outcome::Added { .. } => "added",
        };
        let conflict = Conflict::new(kind(known), resolution).remote(row).local(here);
        let settled = together(self.plans[plan].row_digest(row)?, known.all());
        let conflict = conflict.deleted(known.latest_other());
        self.log(plan, conflict.policy(policy.to_owned(), settled)).await
    }

    /// Writes or deletes a row as its policy has ruled; only a later claim on one of its unique values keeps it away.
    /// What it ruled counts only for the row that was here then, or none: what a local session has put where none was
    /// is decided upon when it is decoded.
    pub(super) async fn write_ruled(
        &mut self,
        plan: usize,
        (row, key, decider): (Digest, &[Value<'_>], RowVersion),
        wanted: Option<&[Value<'_>]>,
        mut locked: Option<&LocalRow>,
    ) -> ChangeResult<()> {
        let was_here = locked.is_some();
        let Some(new) = wanted else {
            return if was_here { self.delete_here(plan, key).await } else { Ok(()) };
        };
        for _ in 0..TRIES_MAX {
            let here = match locked.take() {
                Some(locked) => Some(locked.clone()),
                None => self.read_row(plan, new).await?,
            };
            if here.is_some() && !was_here {
                return Err(ChangeError::unmet("a local session wrote the row concurrently"));
            }
            let holds = self.remove_unique_conflicts(plan, new, decider).await?;
            let taken = self.taken(plan, row, new, decider).max(holds);
            if taken.is_some() {
                return self.give_way(plan, new, here, taken).await;
            }
            match self.write(plan, new, here.as_ref()).await? {
                WriteOutcome::Done => return Ok(()),
                WriteOutcome::Taken(index) => {
                    let winner = self.free_place(plan, new, &index).await?;
                    if winner.is_some() {
                        return self.give_way(plan, new, here, winner).await;
                    }
                }
            }
        }
        Err(ChangeError::row("other sessions keep changing the row"))
    }
}

/// The row with what is here of columns that were not told, since they had not changed.
fn told<'v>(wanted: Tuple<'v>, here: Option<&'v LocalRow>) -> Tuple<'v> {
    match here {
        Some(here) if wanted.contains(&Value::Unchanged) => {
            super::row::filled(&wanted, &here.tuple())
        }
        Some(_) | None => wanted,
    }
}

/// Whether the place is as it should be.
fn is_as(here: Option<&LocalRow>, wanted: Option<&[Value<'_>]>) -> bool {
    match (here, wanted) {
        (Some(here), Some(wanted)) => here.tuple() == wanted,
        (here, wanted) => here.is_none() && wanted.is_none(),
    }
}

/// What a write does, as a word of the log.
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
