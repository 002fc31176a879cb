//! Caches the plans of an apply worker, and maps the relations of the current transaction to them.

use std::collections::{BTreeMap, HashMap};
use std::ops::{Deref, DerefMut};
use std::time::{Duration, Instant};

use bytes::Bytes;
use synapsedb_replica::recent::relation_id;
use synapsedb_replica::writer_settings::WriterSettings;

use super::Plan;

/// All plans are dropped when outdated plans outnumber current plans by more than this. Their statements stay prepared
/// until then, and each replicated DDL statement reads all prepared statements several times.
const OUTDATED_MAX: usize = 100;

/// The limit on all plans. Each table or partition that is written needs a plan.
const PLANS_MAX: usize = 20_000;

/// How long the server keeps the plans of an apply worker's statements.
pub(crate) const PLANNED_MAX: Duration = Duration::from_secs(10);

/// The plans of an apply worker, indexed by plan number.
pub(crate) struct PlanCache {
    plans: Vec<Plan>,
    /// Plans by the exact bytes of their Relation message.
    known: BTreeMap<Bytes, usize>,
    /// The relations that the current transaction has described, by the origin's OID. Plans are built on first use.
    named: HashMap<u32, (Bytes, Option<usize>)>,
    /// The settings that the current transaction has sent last.
    settings: Option<WriterSettings>,
    /// The catalog version for which the plans were built.
    catalog: u64,
    /// When the server last discarded its query plans.
    planned: Instant,
}

impl PlanCache {
    pub(crate) fn new() -> Self {
        Self {
            plans: Vec::new(),
            known: BTreeMap::new(),
            named: HashMap::new(),
            settings: None,
            catalog: 0,
            planned: Instant::now(),
        }
    }

    /// The cached plan for a Relation message.
    pub(crate) fn known(&self, relation: &[u8]) -> Option<usize> {
        self.known.get(relation).copied()
    }

    /// Resets the state for a new transaction.
    pub(crate) fn begin(&mut self) {
        self.named.clear();
        self.settings = None;
    }

    /// Sets the writer's settings for the following rows of the current transaction.
    pub(crate) fn adopt(&mut self, settings: WriterSettings) {
        for plan in self.named.values().filter_map(|(_, plan)| *plan) {
            self.plans[plan].adopt(Some(&settings));
        }
        self.settings = Some(settings);
    }

    /// Registers a Relation message of the current transaction.
    pub(crate) fn name(&mut self, relation: Bytes) {
        let plan = self.known(&relation);
        if let Some(plan) = plan {
            self.plans[plan].adopt(self.settings.as_ref());
        }
        self.named.insert(relation_id(&relation), (relation, plan));
    }

    /// The current transaction's Relation message for a relation, and its plan if that has been built.
    pub(crate) fn named(&self, relation: u32) -> Option<(&Bytes, Option<usize>)> {
        self.named.get(&relation).map(|(described, plan)| (described, *plan))
    }

    /// Whether the plan of any relation of the current transaction satisfies a predicate.
    pub(crate) fn any_named(&self, holds: impl Fn(&Plan) -> bool) -> bool {
        self.named.values().filter_map(|(_, plan)| *plan).any(|plan| holds(&self.plans[plan]))
    }

    /// Adds the plan for a Relation message, and returns its number. Later transactions use it only if it is `kept`.
    pub(crate) fn add(&mut self, plan: Plan, relation: Bytes, kept: bool) -> usize {
        let number = self.plans.len();
        self.plans.push(plan);
        self.plans[number].adopt(self.settings.as_ref());
        if kept {
            // A copy: a slice would keep its whole block of the spool in memory.
            self.known.insert(Bytes::copy_from_slice(&relation), number);
        }
        self.named.insert(relation_id(&relation), (relation, Some(number)));
        number
    }

    /// Invalidates the plans for later transactions.
    pub(crate) fn invalidate(&mut self) {
        self.known.clear();
    }

    /// Invalidates the plans for the current transaction too.
    pub(crate) fn invalidate_all(&mut self) {
        self.known.clear();
        self.named.values_mut().for_each(|(_, plan)| *plan = None);
    }

    /// Drops all plans. The caller must deallocate their prepared statements.
    pub(crate) fn clear(&mut self) {
        self.plans.clear();
        self.known.clear();
    }

    /// Whether so many plans have accumulated that they should be dropped.
    pub(crate) fn is_overgrown(&self) -> bool {
        self.plans.len() > (2 * self.known.len() + OUTDATED_MAX).min(PLANS_MAX)
    }

    /// Evicts statements that the server has not prepared.
    pub(crate) fn evict_statements(&mut self, statements: &[String]) {
        for statement in statements {
            self.plans.iter_mut().for_each(|plan| plan.invalidate(statement));
        }
    }

    /// Whether the plans were built for this catalog version.
    pub(crate) fn is_current(&self, catalog: u64) -> bool {
        self.catalog == catalog
    }

    /// Records the catalog version, and returns whether it has changed.
    pub(crate) fn notice(&mut self, catalog: u64) -> bool {
        std::mem::replace(&mut self.catalog, catalog) != catalog
    }

    /// Whether the server's query plans are due to be discarded.
    pub(crate) fn is_replan_due(&self) -> bool {
        self.planned.elapsed() >= PLANNED_MAX
    }

    /// Records that the server has discarded its query plans.
    pub(crate) fn renewed(&mut self) {
        self.planned = Instant::now();
    }
}

impl Deref for PlanCache {
    type Target = [Plan];

    fn deref(&self) -> &[Plan] {
        &self.plans
    }
}

impl DerefMut for PlanCache {
    fn deref_mut(&mut self) -> &mut [Plan] {
        &mut self.plans
    }
}
