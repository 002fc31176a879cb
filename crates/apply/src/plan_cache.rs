//! Caches the plans of an apply worker, and maps the relations of the current transaction to them.

use std::collections::{BTreeMap, HashMap};
use std::ops::{Deref, DerefMut};
use std::time::{Duration, Instant};

use bytes::Bytes;
use synapsedb_replica::recent::relation_id;
use synapsedb_replica::writer_settings::WriterSettings;

use super::plan::Plan;

/// By how many the outdated plans may outnumber the current ones before an apply worker drops all plans. Their
/// statements stay prepared until then, and each replicated DDL statement reads all prepared statements several times.
const OUTDATED_MAX: usize = 100;

/// The same for all plans: one is needed for each table or partition that is written.
const PLANS_MAX: usize = 20_000;

/// How long the server keeps the plans of an apply worker's statements.
const PLANNED_MAX: Duration = Duration::from_secs(10);

/// The plans of an apply worker, indexed by plan number.
pub(super) struct PlanCache {
    made: Vec<Plan>,
    /// Plans by the very bytes of the relation message: another description is another plan.
    known: BTreeMap<Bytes, usize>,
    /// The relations that the current transaction has named, by OID of the origin; without a plan until one is needed.
    named: HashMap<u32, (Bytes, Option<usize>)>,
    /// The settings that the current transaction has sent last.
    settings: Option<WriterSettings>,
    /// The state of the catalogs upon which the plans were made.
    catalog: u64,
    /// When the server was last told to plan its statements anew.
    planned: Instant,
}

impl PlanCache {
    /// None yet.
    pub(super) fn new() -> Self {
        Self {
            made: Vec::new(),
            known: BTreeMap::new(),
            named: HashMap::new(),
            settings: None,
            catalog: 0,
            planned: Instant::now(),
        }
    }

    /// The plan for a relation that is described like this, if there is one.
    pub(super) fn known(&self, relation: &[u8]) -> Option<usize> {
        self.known.get(relation).copied()
    }

    /// A transaction begins: it has named nothing.
    pub(super) fn begin(&mut self) {
        self.named.clear();
        self.settings = None;
    }

    /// The following rows of the current transaction were written with these settings.
    pub(super) fn adopt(&mut self, settings: WriterSettings) {
        for plan in self.named.values().filter_map(|(_, plan)| *plan) {
            self.made[plan].adopt(Some(&settings));
        }
        self.settings = Some(settings);
    }

    /// The current transaction names a relation.
    pub(super) fn name(&mut self, relation: Bytes) {
        let plan = self.known(&relation);
        if let Some(plan) = plan {
            self.made[plan].adopt(self.settings.as_ref());
        }
        self.named.insert(relation_id(&relation), (relation, plan));
    }

    /// What the current transaction has said of a relation, and its plan if one was made.
    pub(super) fn named(&self, relation: u32) -> Option<(&Bytes, Option<usize>)> {
        self.named.get(&relation).map(|(described, plan)| (described, *plan))
    }

    /// Whether the current transaction has named a relation for which this holds.
    pub(super) fn any_named(&self, holds: impl Fn(&Plan) -> bool) -> bool {
        self.named.values().filter_map(|(_, plan)| *plan).any(|plan| holds(&self.made[plan]))
    }

    /// Adds the plan of a relation that the current transaction has named, for later ones too if it is to be `kept`.
    /// Answers its number.
    pub(super) fn add(&mut self, plan: Plan, relation: Bytes, kept: bool) -> usize {
        let number = self.made.len();
        self.made.push(plan);
        self.made[number].adopt(self.settings.as_ref());
        if kept {
            // A copy: a slice would keep its whole block of the spool in memory.
            self.known.insert(Bytes::copy_from_slice(&relation), number);
        }
        self.named.insert(relation_id(&relation), (relation, Some(number)));
        number
    }

    /// The next transaction makes its plans anew.
    pub(super) fn forget(&mut self) {
        self.known.clear();
    }

    /// The current transaction has changed a table: it makes its plans anew too.
    pub(super) fn forget_all(&mut self) {
        self.known.clear();
        self.named.values_mut().for_each(|(_, plan)| *plan = None);
    }

    /// Drops all of them, with the statements that the server has prepared.
    pub(super) fn clear(&mut self) {
        self.made.clear();
        self.known.clear();
    }

    /// Whether there are so many that they are to be dropped.
    pub(super) fn are_many(&self) -> bool {
        self.made.len() > (2 * self.known.len() + OUTDATED_MAX).min(PLANS_MAX)
    }

    /// Statements were prepared in vain.
    pub(super) fn forget_statements(&mut self, statements: &[String]) {
        for statement in statements {
            self.made.iter_mut().for_each(|plan| plan.forget(statement));
        }
    }

    /// Whether they were made upon this state of the catalogs.
    pub(super) fn are_of(&self, catalog: u64) -> bool {
        self.catalog == catalog
    }

    /// The catalogs are in this state. Answers whether that is another one.
    pub(super) fn notice(&mut self, catalog: u64) -> bool {
        std::mem::replace(&mut self.catalog, catalog) != catalog
    }

    /// Whether the server has kept its own plans for long.
    pub(super) fn are_old(&self) -> bool {
        self.planned.elapsed() >= PLANNED_MAX
    }

    /// The server plans its statements anew.
    pub(super) fn renewed(&mut self) {
        self.planned = Instant::now();
    }
}

impl Deref for PlanCache {
    type Target = [Plan];

    fn deref(&self) -> &[Plan] {
        &self.made
    }
}

impl DerefMut for PlanCache {
    fn deref_mut(&mut self) -> &mut [Plan] {
        &mut self.made
    }
}
