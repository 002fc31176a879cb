//! Compares one table on all nodes: ranges by hash, then individual rows, and differing rows repeatedly.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use synapsedb_core::ids::NodeId;
use synapsedb_core::state::Level;
use synapsedb_core::verify::{
    Digest, Disagreement, Fault, RangeVerdict, RecheckLimits, RowSample, RowState, RowVerdict,
    faults, judge_range, judge_row,
};
use synapsedb_replica::config::VerifyConfig;

use super::api::{DifferenceBody, TableBody};
use super::protocol::{
    FetchedRow, Key, Participants, Range, Request, RequestError, SetOutcome, SetRow,
    TableDefinition, TableKind, TableName,
};
use super::quarantined_rows::{NamedValues, Permission, QuarantinedRows};
use super::{Job, findings, job};

/// The number of parts into which a differing range is split.
const PARTS: u64 = 16;
/// The number of rows that one call checks.
const LOOKED_AT: usize = 500;
/// The number of rows that one call repairs. Rows that are too large for one call are repaired individually.
const SET_AT_ONCE: usize = 50;
/// The number of attempts to repair a row that keeps differing.
const REPAIRS_MAX: usize = 3;
/// After this many barrier timeouts, a node is no longer waited for.
const LATE_MAX: usize = 3;

/// How many rows of a keyless table are listed in one call, each of which scans the table.
const BUCKET_ROWS_MAX: u64 = 20_000;

/// The part of a table to compare; by default all of it. A keyless table cannot be divided.
#[derive(Clone, Default)]
pub(super) struct Slice {
    pub(super) after: Option<Key>,
    pub(super) through: Option<Key>,
    /// When to stop, after at least one range.
    pub(super) deadline: Option<Instant>,
}

/// The result of comparing a [`Slice`].
pub(super) struct Outcome {
    pub(super) body: TableBody,
    /// The last compared key, if the deadline has passed before the end of the slice.
    pub(super) stopped_at: Option<Key>,
    /// How the rows that still differ divide the nodes.
    pub(super) disagreements: BTreeSet<Disagreement>,
    /// Whether a row that was to be repaired still differs.
    pub(super) has_failed_repair: bool,
}

/// The node from which differing rows are copied.
#[derive(Clone, Copy)]
pub(super) struct RepairSource<'a> {
    pub(super) node: NodeId,
    /// Limits an automatic repair to these rows. Each is copied only to this node, and only if all others agree on it.
    pub(super) only: Option<&'a QuarantinedRows>,
}

/// A row that differed in a check.
struct Suspect {
    key: Key,
    looks: Vec<RowSample>,
}

/// The verdicts on a set of suspect rows.
#[derive(Default)]
struct SuspectVerdicts {
    different: Vec<Suspect>,
    in_flight: u64,
    undecided: u64,
    undecided_reason: Option<String>,
}

/// The result for a table that has not been compared.
pub(super) fn body(
    name: &TableName,
    schema_difference: Option<String>,
    error: Option<String>,
) -> TableBody {
    let (schema, name) = (name.schema.clone(), name.name.clone());
    TableBody { schema, name, schema_difference, error, ..TableBody::default() }
}

/// Compares a table, and repairs it if `from` specifies a source.
pub(super) async fn verify(
    participants: &Participants<'_>,
    described: &TableDefinition,
    from: Option<RepairSource<'_>>,
    slice: Slice,
) -> Result<Outcome, RequestError> {
    let (job, keyless) = (participants.job, described.key.is_empty());
    let mut nodes = participants.nodes.clone();
    nodes.retain(|node| described.table.is_stored_on(*node));
    let guide = nodes.iter().copied().max_by_key(|node| *node == participants.here());
    let guide = guide
        .ok_or_else(|| RequestError::Failed("no replica of some shards responds".to_owned()))?;
    let from = from.filter(|from| nodes.contains(&from.node));
    let mut comparison = Comparison {
        participants: &Participants { nodes, ..*participants },
        guide,
        job,
        config: &participants.comparisons.node.config.verify,
        table: &described.table,
        definition: described,
        keyless,
        is_one_row: keyless
            && (participants.level < Level::GAPS || !job.is_automatic && from.is_none()),
        disagreements: BTreeSet::new(),
        has_failed_repair: false,
        from,
        body: body(&described.table, None, None),
        suspects: Vec::new(),
        late: 0,
    };
    let stopped_at = comparison.run(slice).await?;
    let Comparison { body, disagreements, has_failed_repair, .. } = comparison;
    Ok(Outcome { body, stopped_at, disagreements, has_failed_repair })
}

struct Comparison<'a> {
    participants: &'a Participants<'a>,
    /// The node whose keys divide the table into ranges.
    guide: NodeId,
    job: &'a Job,
    config: &'a VerifyConfig,
    table: &'a TableName,
    definition: &'a TableDefinition,
    keyless: bool,
    /// Whether a keyless table is treated as a single row. Otherwise the hash of a row serves as its key.
    is_one_row: bool,
    disagreements: BTreeSet<Disagreement>,
    has_failed_repair: bool,
    from: Option<RepairSource<'a>>,
    body: TableBody,
    suspects: Vec<Suspect>,
    /// The number of barrier timeouts.
    late: usize,
}

impl Comparison<'_> {
    async fn run(&mut self, slice: Slice) -> Result<Option<Key>, RequestError> {
        self.body.keyless = self.keyless;
        if self.is_one_row {
            return self.whole().await.map(|()| None);
        }
        if self.keyless {
            return self.buckets().await.map(|()| None);
        }
        let rows = self.config.rows_per_range.max(1);
        let mut rest = Range { after: slice.after, through: slice.through };
        loop {
            let ask = Request::NextBound { table: self.table.clone(), range: rest.clone(), rows };
            let bound: Option<Key> = self.participants.ask(self.guide, ask).await?;
            let through = bound.clone().or_else(|| rest.through.clone());
            self.range(Range { after: std::mem::replace(&mut rest.after, bound), through }).await?;
            if rest.after.is_none()
                || slice.deadline.is_some_and(|deadline| deadline <= Instant::now())
            {
                break;
            }
            tokio::time::sleep(Duration::from_millis(self.config.pause_ms)).await;
        }
        self.settle_suspects().await?;
        Ok(rest.after)
    }

    /// Compares a keyless table by hash buckets, and lists the rows of the buckets that differ.
    async fn buckets(&mut self) -> Result<(), RequestError> {
        let ask = Request::Buckets { table: self.table.clone() };
        let nodes: BTreeMap<NodeId, BTreeMap<i64, Digest>> = self.participants.ask_all(ask).await?;
        let totals = nodes.values().map(|buckets| buckets.values().map(|digest| digest.rows).sum());
        self.counted(totals.max().unwrap_or(0));
        self.body.ranges = 1;
        let (mut differing, mut largest) = (BTreeSet::new(), 1);
        for (bucket, digest) in nodes.values().flatten() {
            if nodes.values().any(|other| other.get(bucket) != Some(digest)) {
                differing.insert(*bucket);
                largest = largest.max(digest.rows);
            }
        }
        for buckets in Vec::from_iter(differing).chunks((BUCKET_ROWS_MAX / largest).max(1) as usize)
        {
            let ask = Request::BucketRows { table: self.table.clone(), buckets: buckets.to_vec() };
            let listed = self.participants.ask_all(ask).await?;
            self.add_suspects(listed);
            if self.suspects.len() >= self.config.suspects_max {
                self.settle_suspects().await?;
            }
        }
        self.settle_suspects().await
    }

    /// Treats a table without a primary key as a single suspect row.
    async fn whole(&mut self) -> Result<(), RequestError> {
        let look = self.look_at(&[Key::new()]).await?.pop().unwrap_or_default();
        self.suspects.push(Suspect { key: Key::new(), looks: vec![look] });
        self.body.ranges = 1;
        self.settle_suspects().await
    }

    fn counted(&mut self, rows: u64) {
        self.body.rows += rows;
        self.participants.comparisons.metrics.rows.inc_by(rows);
        self.job.update(|job| job.progress.rows += rows);
    }

    /// Compares a range, and splits differing parts until their rows can be listed.
    async fn range(&mut self, whole: Range) -> Result<(), RequestError> {
        let mut ranges = vec![whole];
        let mut first = true;
        while let Some(range) = ranges.pop() {
            let ask = Request::Digest { table: self.table.clone(), range: range.clone() };
            let digests: BTreeMap<NodeId, Digest> = self.participants.ask_all(ask).await?;
            self.body.ranges += 1;
            self.participants.comparisons.metrics.ranges.inc();
            if std::mem::take(&mut first) {
                self.counted(digests.values().map(|digest| digest.rows).max().unwrap_or(0));
            }
            match judge_range(&digests, self.config.rows_listed_max) {
                RangeVerdict::Equal => {}
                RangeVerdict::List => {
                    if !self.list(&range).await? {
                        ranges.extend(self.cut(&range, &digests).await?);
                    }
                }
                RangeVerdict::Split => ranges.extend(self.cut(&range, &digests).await?),
            }
            if self.suspects.len() >= self.config.suspects_max {
                self.settle_suspects().await?;
            }
        }
        Ok(())
    }

    /// Splits a range at the keys of the node that has the most rows in it.
    async fn cut(
        &self,
        range: &Range,
        digests: &BTreeMap<NodeId, Digest>,
    ) -> Result<Vec<Range>, RequestError> {
        let largest = digests.iter().max_by_key(|(_, digest)| digest.rows);
        let Some((node, digest)) = largest else { return Ok(Vec::new()) };
        // A range that has grown too large to list is split into at least two parts.
        let rows = (digest.rows / PARTS).max(self.config.rows_listed_max / 2).max(1);
        let ask = Request::Bounds { table: self.table.clone(), range: range.clone(), rows };
        let bounds: Vec<Key> = self.participants.ask(*node, ask).await?;
        let mut after = range.after.clone();
        let mut parts = Vec::new();
        for bound in bounds {
            parts.push(Range { after: after.replace(bound.clone()), through: Some(bound) });
        }
        if after != range.through || after.is_none() {
            parts.push(Range { after, through: range.through.clone() });
        }
        parts.reverse();
        Ok(parts)
    }

    /// Compares the rows of a range one by one; false if there are too many by now.
    async fn list(&mut self, range: &Range) -> Result<bool, RequestError> {
        let limit = self.config.rows_listed_max.saturating_mul(4);
        let ask = Request::Rows { table: self.table.clone(), range: range.clone(), limit };
        let listed: BTreeMap<NodeId, Vec<(Key, RowState)>> = self.participants.ask_all(ask).await?;
        if listed.values().any(|rows| rows.len() as u64 >= limit) {
            return Ok(false);
        }
        self.add_suspects(listed);
        Ok(true)
    }

    fn add_suspects(&mut self, listed: BTreeMap<NodeId, Vec<(Key, RowState)>>) {
        let mut rows: BTreeMap<Key, RowSample> = BTreeMap::new();
        for (node, listed) in listed {
            for (key, state) in listed {
                rows.entry(key).or_default().insert(node, Some(state));
            }
        }
        for (key, mut look) in rows {
            for node in &self.participants.nodes {
                look.entry(*node).or_insert(None);
            }
            if !faults(&look).is_empty() {
                self.suspects.push(Suspect { key, looks: vec![look] });
            }
        }
    }

    /// Reads the state of rows on all nodes.
    async fn look_at(&self, keys: &[Key]) -> Result<Vec<RowSample>, RequestError> {
        let mut looks = vec![RowSample::new(); keys.len()];
        if self.is_one_row {
            let ask = Request::Digest { table: self.table.clone(), range: Range::default() };
            for (node, digest) in self.participants.ask_all::<Digest>(ask).await? {
                let content = format!("{} rows, {}", digest.rows, digest.sum);
                let version = content.clone();
                looks[0].insert(node, Some(RowState { content, version }));
            }
            return Ok(looks);
        }
        let size = if self.keyless { BUCKET_ROWS_MAX as usize } else { LOOKED_AT };
        for (keys, looks) in keys.chunks(size).zip(looks.chunks_mut(size)) {
            let ask = Request::Look { table: self.table.clone(), keys: keys.to_vec() };
            for (node, rows) in self.participants.ask_all::<Vec<Option<RowState>>>(ask).await? {
                for (look, row) in looks.iter_mut().zip(rows) {
                    look.insert(node, row);
                }
            }
        }
        Ok(looks)
    }

    /// Rechecks the suspect rows until each has a verdict.
    async fn settle(
        &mut self,
        mut suspects: Vec<Suspect>,
    ) -> Result<SuspectVerdicts, RequestError> {
        let patience = RecheckLimits {
            confirmations: self.config.confirmations,
            looks_max: self.config.looks_max,
        };
        let mut settled = SuspectVerdicts::default();
        loop {
            let mut open = Vec::new();
            for suspect in suspects {
                match judge_row(&suspect.looks, patience) {
                    RowVerdict::Equal => {}
                    RowVerdict::Again => open.push(suspect),
                    RowVerdict::Different => settled.different.push(suspect),
                    RowVerdict::InFlight => settled.in_flight += 1,
                }
            }
            if open.is_empty() {
                return Ok(settled);
            }
            let late = match self.body.undecided_reason.clone().filter(|_| self.late >= LATE_MAX) {
                Some(known) => Some(known),
                None => self.participants.barrier().await?,
            };
            if let Some(reason) = late {
                self.late += 1;
                settled.undecided = open.len() as u64;
                settled.undecided_reason = Some(reason);
                return Ok(settled);
            }
            let keys: Vec<Key> = open.iter().map(|suspect| suspect.key.clone()).collect();
            for (suspect, look) in open.iter_mut().zip(self.look_at(&keys).await?) {
                suspect.looks.push(look);
            }
            suspects = open;
        }
    }

    /// Decides on the suspect rows so far, and repairs the differing ones if requested.
    async fn settle_suspects(&mut self) -> Result<(), RequestError> {
        let suspects = std::mem::take(&mut self.suspects);
        if self.is_one_row {
            let rows =
                suspects.iter().flat_map(|suspect| suspect.looks.last()).flat_map(BTreeMap::values);
            let rows = rows.flatten().filter_map(|row| row.content.split(' ').next()?.parse().ok());
            self.counted(rows.max().unwrap_or(0));
        }
        let mut settled = self.settle(suspects).await?;
        if self.is_one_row && settled.in_flight > 0 {
            settled.undecided = std::mem::take(&mut settled.in_flight);
            settled.undecided_reason = Some(
                "the table changed at every check, and its rows cannot be identified without a primary key"
                    .to_owned(),
            );
        }
        self.add_undecided(&settled);
        let found = settled.different.len() as u64;
        self.body.different += found;
        if !self.job.is_automatic {
            self.participants.comparisons.metrics.differences.inc_by(found);
        }
        self.job.update(|job| job.progress.different += found);
        for suspect in &settled.different {
            self.name(suspect);
        }
        let mut repairable = Vec::new();
        for suspect in settled.different {
            match self.may_repair(&suspect).await? {
                true => repairable.push(suspect),
                false => self.leave_different(&suspect),
            }
        }
        match self.from {
            Some(from) if !repairable.is_empty() => self.repair(from.node, repairable).await,
            Some(_) | None => Ok(()),
        }
    }

    fn leave_different(&mut self, suspect: &Suspect) {
        self.body.left += 1;
        self.disagreements.extend(suspect.looks.last().map(Disagreement::of));
    }

    /// Whether all nodes but this one agree on a row.
    fn others_agree(&self, sample: &RowSample) -> bool {
        Disagreement::of(sample).among(|node| node != self.participants.here()).is_none()
    }

    /// Whether a differing row is within the scope of the repair.
    async fn may_repair(&mut self, suspect: &Suspect) -> Result<bool, RequestError> {
        let Some(RepairSource { node: source, only: Some(quarantined) }) = self.from else {
            return Ok(self.from.is_some());
        };
        let TableDefinition { key, columns, .. } = self.definition;
        let permission_for = |values: &[Option<String>]| {
            let mut row = NamedValues::new();
            for (column, text) in key.iter().zip(&suspect.key) {
                row.insert(&column.name, Some(text.as_bytes()));
            }
            for (column, text) in columns.iter().zip(values) {
                row.insert(&column.name, text.as_deref().map(str::as_bytes));
            }
            quarantined.permission(&row)
        };
        let exists_on = |node: NodeId| {
            suspect.looks.last().is_some_and(|sample| matches!(sample.get(&node), Some(Some(_))))
        };
        let (here, mut permission) = (self.participants.here(), permission_for(&[]));
        if quarantined.has_retried_truncate && !exists_on(here) {
            return Ok(true);
        }
        for node in [here, source] {
            if !exists_on(node) || !quarantined.needs_values(self.definition) {
                continue;
            }
            let row = match self.fetch(node, std::slice::from_ref(suspect)).await {
                // The row may be too large for a call, in which case only a retry can apply its change.
                Err(RequestError::Failed(_)) => {
                    self.has_failed_repair = true;
                    None
                }
                rows => rows?.pop().flatten(),
            };
            let Some(row) = row else { continue };
            if node == here && quarantined.is_truncated(row.commit_time.as_deref()) {
                return Ok(true);
            }
            permission = permission.max(permission_for(&row.values));
        }
        let may_be_last_copy = permission == Some(Permission::Write) && !exists_on(source);
        self.has_failed_repair |= may_be_last_copy;
        Ok(permission.is_some() && !may_be_last_copy)
    }

    fn add_undecided(&mut self, settled: &SuspectVerdicts) {
        self.body.in_flight += settled.in_flight;
        self.body.undecided += settled.undecided;
        if settled.undecided_reason.is_some() {
            self.body.undecided_reason.clone_from(&settled.undecided_reason);
        }
    }

    /// Counts a difference, and lists it unless the list is full.
    fn name(&mut self, suspect: &Suspect) {
        let Some(look) = suspect.looks.last() else { return };
        let faults = faults(look);
        for (node, fault) in &faults {
            let counts = self.body.faults.entry(node.get()).or_default();
            match fault {
                Fault::Missing => counts.missing += 1,
                Fault::Extra => counts.extra += 1,
                Fault::Different => counts.different += 1,
            }
        }
        if self.body.differences.len() < self.config.differences_max {
            let hash = |row: &Option<RowState>| row.as_ref().map(|row| row.content.clone());
            self.body.differences.push(DifferenceBody {
                key: suspect.key.clone(),
                faults,
                hashes: look.iter().map(|(node, row)| (*node, hash(row))).collect(),
                not_repaired: None,
            });
        }
    }

    /// Copies rows from `from` until they no longer differ.
    async fn repair(&mut self, from: NodeId, mut left: Vec<Suspect>) -> Result<(), RequestError> {
        let mut reasons = BTreeMap::new();
        if self.is_one_row {
            let reason =
                "a table that has no primary key cannot be repaired until all agents are updated"
                    .to_owned();
            reasons.insert(Key::new(), reason);
        } else if self.definition.kind == TableKind::MaterializedView {
            let reason = "a materialized view cannot be repaired; run REFRESH MATERIALIZED VIEW";
            reasons.extend(left.iter().map(|suspect| (suspect.key.clone(), reason.to_owned())));
        } else {
            for _ in 0..REPAIRS_MAX {
                if self.job.is_automatic {
                    self.check_source(from).await?;
                }
                let before = self.body.repaired;
                reasons = self.set(from, &left).await?;
                if self.job.is_automatic && self.body.repaired == before && !reasons.is_empty() {
                    break;
                }
                let again = |suspect: Suspect| Suspect { key: suspect.key, looks: Vec::new() };
                let settled = self.settle(left.into_iter().map(again).collect()).await?;
                self.add_undecided(&settled);
                left = settled.different;
                if left.is_empty() {
                    break;
                }
            }
        }
        for suspect in left {
            self.has_failed_repair = true;
            self.leave_different(&suspect);
            let named = self.body.differences.iter_mut().find(|named| named.key == suspect.key);
            if let Some(named) = named {
                let reason = reasons.remove(&suspect.key);
                named.not_repaired = Some(
                    reason.unwrap_or_else(|| "the row differs again after the repair".to_owned()),
                );
            }
        }
        Ok(())
    }

    /// Confirms that the source still had all rows at the last check. It may have acquired a gap or lost a shard.
    async fn check_source(&self, from: NodeId) -> Result<(), RequestError> {
        let facts = findings::facts(self.participants.comparisons, from, &self.table.table()).await;
        let tables = job::describe_all(self.participants, Some(&self.table.quoted())).await?;
        let is_unchanged =
            job::common_definition(self.participants, &tables, self.table) == Some(self.definition);
        match is_unchanged && facts.is_ok_and(|facts| facts.is_reference()) {
            true => Ok(()),
            false => {
                Err(RequestError::Failed(format!("node {from} can no longer serve as the source")))
            }
        }
    }

    /// Copies rows from `from` to every node on which they differ. Returns the rejected rows.
    async fn set(
        &mut self,
        from: NodeId,
        suspects: &[Suspect],
    ) -> Result<BTreeMap<Key, String>, RequestError> {
        let mut refused = BTreeMap::new();
        for some in suspects.chunks(SET_AT_ONCE) {
            match self.set_some(from, some, &mut refused).await {
                Err(RequestError::Failed(_)) => {}
                done => {
                    done?;
                    continue;
                }
            }
            for one in some {
                match self.set_some(from, std::slice::from_ref(one), &mut refused).await {
                    Err(RequestError::Failed(reason)) => {
                        _ = refused.insert(one.key.clone(), reason)
                    }
                    done => done?,
                }
            }
        }
        Ok(refused)
    }

    async fn fetch(
        &self,
        from: NodeId,
        suspects: &[Suspect],
    ) -> Result<Vec<Option<FetchedRow>>, RequestError> {
        // The rows of a keyless table are found by their locations.
        let locate = |suspect: &Suspect| {
            let state = suspect.looks.last().and_then(|look| look.get(&from)?.clone());
            [
                suspect.key.clone(),
                state.map_or(Vec::new(), |state| vec![state.content, state.version]),
            ]
            .concat()
        };
        let keys = suspects
            .iter()
            .map(|suspect| if self.keyless { locate(suspect) } else { suspect.key.clone() })
            .collect();
        self.participants.ask(from, Request::Fetch { table: self.table.clone(), keys }).await
    }

    async fn set_some(
        &mut self,
        from: NodeId,
        suspects: &[Suspect],
        refused: &mut BTreeMap<Key, String>,
    ) -> Result<(), RequestError> {
        let fetched = self.fetch(from, suspects).await?;
        for node in self.participants.nodes.iter().filter(|node| **node != from) {
            let rows = suspects.iter().zip(&fetched).filter_map(|(suspect, row)| {
                // A newer version is still to be replicated, and would take effect twice.
                let is_newer = suspect.looks.last()?.get(&from)?.as_ref()
                    != row.as_ref().map(|row| &row.state);
                if is_newer && (self.keyless || self.job.is_automatic) {
                    return None;
                }
                if self.job.is_automatic && !self.others_agree(suspect.looks.last()?) {
                    return None;
                }
                let seen = suspect.looks.last()?.get(node)?.clone();
                let content = |row: &RowState| row.content.clone();
                let wanted = row.as_ref().map(|row| content(&row.state));
                (seen.as_ref().map(content) != wanted).then(|| SetRow {
                    key: suspect.key.clone(),
                    seen,
                    row: row.clone(),
                })
            });
            let rows: Vec<SetRow> = rows.collect();
            if rows.is_empty() {
                continue;
            }
            let keys: Vec<Key> = rows.iter().map(|row| row.key.clone()).collect();
            let ask = Request::Set { table: self.table.clone(), from, rows };
            let outcomes: Vec<SetOutcome> = self.participants.ask(*node, ask).await?;
            for (key, outcome) in keys.into_iter().zip(outcomes) {
                match outcome {
                    SetOutcome::Done => self.body.repaired += 1,
                    SetOutcome::Moved => {}
                    SetOutcome::Refused(reason) => {
                        refused.insert(key, format!("node {node} rejected the row: {reason}"));
                    }
                }
            }
        }
        Ok(())
    }
}
