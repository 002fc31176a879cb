//! One round of background verification: continues the urgent tables and the pass for a short time.

use std::collections::BTreeSet;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Result, ensure};
use synapsedb_core::ids::NodeId;
use synapsedb_replica::this_node::gaps::Table;

use super::findings::{self, Findings};
use super::job::{self, Tables};
use super::journal::{Scan, display};
use super::protocol::{Participants, RequestError, TableDefinition, TableName};
use super::table::{self, Outcome, Slice};

/// The minimum time for comparing rows. A round takes longer if its sessions were slow to open.
const DURATION_MIN: Duration = Duration::from_millis(50);
/// After this many rounds without a result, an urgent table is left to the pass.
const FAILURES_MAX: u32 = 5;

enum Progress {
    /// The time is up.
    Paused,
    Done,
    /// The table could not be compared, for example because it is locked.
    Skipped,
}

/// See the [module](self).
pub(super) struct Round<'a> {
    participants: &'a Participants<'a>,
    tables: Tables,
    duration: Duration,
    has_all_members: bool,
    pub(super) findings: Findings,
}

impl<'a> Round<'a> {
    pub(super) async fn open(participants: &'a Participants<'a>) -> Result<Self> {
        let started = Instant::now();
        let tables = job::describe_all(participants, None).await?;
        let setup = started.elapsed().saturating_sub(*participants.job.waited.lock());
        let has_all_members =
            participants.nodes.len() > participants.comparisons.node.other_members().len();
        Ok(Self {
            participants,
            tables,
            duration: DURATION_MIN.max(2 * setup),
            has_all_members,
            findings: Findings::default(),
        })
    }

    pub(super) async fn continue_urgent(&mut self) -> Result<()> {
        let (journal, deadline) =
            (&self.participants.comparisons.journal, Instant::now() + self.duration);
        while Instant::now() < deadline {
            let scan = {
                let contents = &mut *journal.lock();
                contents.urgent_scan = contents
                    .urgent_scan
                    .take()
                    .or_else(|| contents.urgent.pop_first().map(Scan::new));
                contents.urgent_scan.clone()
            };
            let Some(mut scan) = scan else { break };
            let progress = self.advance(&mut scan, deadline).await?;
            scan.failures += u32::from(matches!(progress, Progress::Skipped));
            let continues = !matches!(progress, Progress::Done) && scan.failures < FAILURES_MAX;
            journal.lock().urgent_scan = continues.then_some(scan);
            if continues {
                break;
            }
        }
        Ok(())
    }

    pub(super) async fn continue_pass(&mut self) -> Result<()> {
        let (journal, deadline) =
            (&self.participants.comparisons.journal, Instant::now() + self.duration);
        let position = journal.lock().passes.scan.clone();
        let mut next = position.or_else(|| self.scan_after(&Table::default()));
        journal.lock().passes.is_partial |= !self.has_all_members;
        while let Some(scan) = next.as_mut().filter(|_| Instant::now() < deadline) {
            match self.advance(scan, deadline).await? {
                Progress::Paused => break,
                Progress::Done => {}
                Progress::Skipped => {
                    let mut contents = journal.lock();
                    contents.passes.skipped.insert(scan.table.clone());
                }
            }
            next = self.scan_after(&scan.table);
        }
        let passes = &mut journal.lock().passes;
        if next.is_none() {
            let (now, skipped) = (SystemTime::now(), std::mem::take(&mut passes.skipped));
            passes.last_ended = Some(now);
            if !std::mem::take(&mut passes.is_partial) {
                passes.last_full = Some((now, skipped));
            }
        }
        passes.scan = next;
        Ok(())
    }

    /// The parts of all tables from the position of a scan on.
    fn parts_from(&self, scan: &Scan) -> impl Iterator<Item = &TableName> + use<'_> {
        let (schema, name) = scan.table.clone();
        self.tables
            .range(TableName { schema, name, part: scan.part.clone() }..)
            .map(|(name, _)| name)
    }

    fn scan_after(&self, table: &Table) -> Option<Scan> {
        self.parts_from(&Scan::new(table.clone()))
            .map(TableName::table)
            .find(|next| next != table)
            .map(Scan::new)
    }

    async fn advance(&mut self, scan: &mut Scan, deadline: Instant) -> Result<Progress> {
        let parts: Vec<_> =
            self.parts_from(scan).take_while(|name| name.table() == scan.table).cloned().collect();
        for name in parts {
            let is_same_part = std::mem::replace(&mut scan.part, name.part.clone()) == name.part;
            let after = scan.after.take().filter(|_| is_same_part);
            let slice = Slice { after: after.clone(), through: None, deadline: Some(deadline) };
            let Some(outcome) = self.compare(&name, slice).await? else {
                return Ok(Progress::Skipped);
            };
            scan.is_equal &= self.has_all_members && outcome.body.is_equal();
            scan.unconfirmed.extend(self.unconfirmed(&name, &outcome));
            scan.after = outcome.stopped_at;
            if outcome.body.left > 0 {
                self.confirm(&name, Slice { after, through: scan.after.clone(), deadline: None })
                    .await?;
            }
            if scan.after.is_some() {
                return Ok(Progress::Paused);
            }
        }
        let table = scan.table.clone();
        match scan.is_equal {
            true => self.findings.equal.push((table, scan.started)),
            false => self.findings.completed.push((table, scan.started, scan.unconfirmed.clone())),
        }
        Ok(Progress::Done)
    }

    /// The members that store a table or part.
    fn members(&self, name: &TableName) -> Vec<NodeId> {
        let state = self.participants.comparisons.node.raft.state();
        state.present().map(|(node, _)| node).filter(|node| name.is_stored_on(*node)).collect()
    }

    /// The members that a comparison has not found to agree with a majority.
    fn unconfirmed(&self, name: &TableName, outcome: &Outcome) -> Vec<NodeId> {
        let members = self.members(name);
        let mut nodes = members.clone();
        nodes.retain(|node| !self.participants.nodes.contains(node));
        if 2 * nodes.len() >= members.len() {
            return members;
        }
        nodes.extend(outcome.disagreements.iter().flat_map(|row| row.minority(members.len())));
        nodes
    }

    /// Returns `None` if the table cannot be compared now. Drift detection reports differing definitions.
    async fn compare(&self, name: &TableName, slice: Slice) -> Result<Option<Outcome>> {
        let Some(definition) = job::common_definition(self.participants, &self.tables, name) else {
            return Ok(None);
        };
        match table::verify(self.participants, definition, None, slice).await {
            Ok(outcome) => Ok((outcome.body.undecided == 0).then_some(outcome)),
            Err(RequestError::Failed(reason)) => {
                tracing::debug!("could not verify table {}: {reason}", name.quoted());
                Ok(None)
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Reports a difference, unless concurrent DDL, a shard move, a failover or the quarantine explains it.
    async fn confirm(&mut self, name: &TableName, slice: Slice) -> Result<()> {
        let (participants, comparisons, table) =
            (self.participants, self.participants.comparisons, name.table());
        let (state, mut references) = (comparisons.node.raft.state(), BTreeSet::new());
        let Some(outcome) =
            self.compare(name, slice).await?.filter(|outcome| outcome.body.left > 0)
        else {
            return Ok(());
        };
        for member in &participants.nodes {
            let facts = findings::facts(comparisons, *member, &table).await?;
            references.extend(facts.is_reference().then_some(*member));
        }
        let current = job::describe_all(participants, Some(&name.quoted())).await?;
        ensure!(comparisons.node.raft.state().epoch == state.epoch, "the primary has changed");
        let rows = outcome.disagreements.iter();
        let rows: Vec<_> =
            rows.filter_map(|row| row.among(|node| references.contains(&node))).collect();
        if current.get(name) != self.tables.get(name) || rows.is_empty() {
            return Ok(());
        }
        comparisons.metrics.differences.inc_by(outcome.body.left);
        if !comparisons.differences.contains(&table) {
            let table = display(&table);
            tracing::error!(table, "rows differ between the nodes; see `synapsedb verify`");
        }
        let (members, mut suspects) = (self.members(name).len(), BTreeSet::new());
        if let Some(primary) = state.primary
            && job::common_definition(participants, &current, name)
                .is_some_and(TableDefinition::must_be_equal)
        {
            suspects.extend(rows.iter().flat_map(|row| row.outvoted(primary, members)));
        }
        self.findings.different.push((table, suspects));
        Ok(())
    }
}
