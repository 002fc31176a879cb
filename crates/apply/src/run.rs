//! Collects a run: consecutive transactions of one shape, encoded as the array arguments of their apply procedure.

use std::collections::HashMap;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use synapsedb_core::change::{Change, Value};
use synapsedb_core::group::Group;
use synapsedb_core::history::Digest;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::time::Timestamp;
use synapsedb_replica::writer_settings::WriterSettings;
use synapsedb_spool::Header;

use super::array::Array;
use super::element::Element;
use super::plan::{Plan, RowChange, Shape};
use super::procedure::{Procedure, ProcedureForm};

/// Transactions of a run: about two milliseconds of work.
const TRANSACTIONS_MAX: u64 = 256;
/// Bytes of values that a run holds at most.
const BYTES_MAX: usize = 256 << 10;

/// The bound of a row that a later one of its group writes again; no commit time is so early.
const SUPERSEDED: Timestamp = Timestamp(i64::MIN);

/// A statement that a procedure can repeat.
pub(super) struct Statement<'f> {
    pub(super) plan: usize,
    pub(super) change: Change<'f>,
}

impl Statement<'_> {
    /// Whether it is of this plan and its [`Shape`] would be this one.
    pub(super) fn is_of(&self, (plan, shape): &(usize, Shape)) -> bool {
        self.plan == *plan
            && match (&self.change, shape) {
                (Change::Insert { .. }, Shape::Insert) | (Change::Delete { .. }, Shape::Delete) => {
                    true
                }
                (Change::Update { new, .. }, Shape::Update(present)) => {
                    let here = new.iter().map(|value| *value != Value::Unchanged);
                    here.eq(present.iter().copied())
                }
                _ => false,
            }
    }
}

/// The array arguments for the rows of one of a procedure's statements.
struct RowArrays {
    /// One for each value of the statement.
    values: Vec<Array>,
    /// How many there are, and how many at the end of the last transaction.
    count: u32,
    before: u32,
    /// How many there are at the end of each transaction.
    ends: Array,
    /// For updates and deletes of many rows at once.
    met: Option<ExpectedRows>,
}

/// The rows that the statement for a group must affect.
struct ExpectedRows {
    /// Of each row, up to which commit time its writer had certainly seen others.
    bounds: Array,
    /// How many rows the group meets up to the end of each transaction.
    counts: Array,
    /// The rows that the group meets so far, and the last change of each.
    last: HashMap<Digest, u32>,
    /// The rows of the transaction at hand.
    rows: Vec<Digest>,
}

impl RowArrays {
    fn new(elements: &[Element], is_met: bool) -> Self {
        let met = || ExpectedRows {
            bounds: Array::new(Element::Timestamptz),
            counts: Array::new(Element::Int4),
            last: HashMap::new(),
            rows: Vec::new(),
        };
        Self {
            values: elements.iter().map(|element| Array::new(*element)).collect(),
            count: 0,
            before: 0,
            ends: Array::new(Element::Int4),
            met: is_met.then(met),
        }
    }

    /// Adds the row of a change; answers whether it could be.
    fn push(&mut self, plan: &Plan, change: &RowChange<'_, '_>) -> Result<bool> {
        if let Some(met) = &mut self.met {
            let Some(row) = plan.row_of(change) else { return Ok(false) };
            met.rows.push(row);
        }
        let mut arrays = self.values.iter_mut();
        for value in plan.values(change) {
            let array = arrays.next().context("a transaction has more values than its shape")?;
            if !array.push(value)? {
                return Ok(false);
            }
        }
        self.count += 1;
        Ok(true)
    }

    /// Takes back what came since the last transaction.
    fn take_back(&mut self) {
        self.values.iter_mut().for_each(|array| array.keep(self.before));
        self.count = self.before;
        if let Some(met) = &mut self.met {
            met.rows.clear();
        }
    }

    /// The transaction at hand ends; `begins` when a group begins with it.
    fn end(&mut self, bound: Timestamp, begins: bool) {
        if let Some(met) = &mut self.met {
            if begins {
                met.last.clear();
            }
            for (row, place) in met.rows.drain(..).zip(self.before..) {
                // Written once, as it is in the end, if the first of its writers had seen whom it met.
                let bound = match met.last.insert(row, place) {
                    Some(earlier) => met.bounds.replace(earlier, SUPERSEDED.0),
                    None => bound.0,
                };
                met.bounds.push_binary(&bound.to_be_bytes());
            }
            met.counts.push_binary(&(met.last.len() as u32).to_be_bytes());
        }
        self.ends.push_binary(&self.count.to_be_bytes());
        self.before = self.count;
    }
}

/// Consecutive transactions of one shape.
pub(super) struct Run {
    pub(super) procedure: Arc<Procedure>,
    lsns: Array,
    /// The commit times of the transactions with which the server commits: NULL for one that a group goes on behind.
    times: Array,
    /// For transactions that are repeated one by one.
    bounds: Array,
    /// The writer's settings, which all transactions of the run share.
    pub(super) settings: Option<WriterSettings>,
    /// By kind; by statement where they are repeated one by one.
    rows: Vec<RowArrays>,
    pub(super) last: Lsn,
    pub(super) last_time: Timestamp,
    pub(super) transactions: u64,
    /// The last group.
    group: Group,
}

impl Run {
    pub(super) fn new(procedure: Arc<Procedure>) -> Self {
        let statements = procedure.statements.iter();
        let rows =
            statements.map(|statement| RowArrays::new(&statement.elements, statement.is_met));
        Self {
            lsns: Array::new(Element::Lsn),
            times: Array::new(Element::Timestamptz),
            bounds: Array::new(Element::Timestamptz),
            settings: None,
            rows: rows.collect(),
            procedure,
            last: Lsn::ZERO,
            last_time: Timestamp::default(),
            transactions: 0,
            group: Group::default(),
        }
    }

    /// Adds a transaction of the run's shape, to the last group if that has fewer than `group_max`; answers whether all
    /// its values could be. If not, nothing of it was added.
    pub(super) fn push(
        &mut self,
        header: &Header,
        bound: Timestamp,
        (statements, plans): (&[Statement<'_>], &[Plan]),
        group_max: usize,
    ) -> Result<bool> {
        assert!(header.commit_lsn > self.last, "a run must be in the commit order of its origin");
        let Some(alone) = self.push_rows(statements, plans)? else {
            self.rows.iter_mut().for_each(RowArrays::take_back);
            return Ok(false);
        };
        let joins = !alone && self.group.takes(header.commit_time, group_max);
        if joins {
            self.times.pop();
            self.times.push(Value::Null)?;
        } else {
            // Nothing joins one that must be alone.
            self.group = if alone { Group::default() } else { Group::of(header.commit_time) };
        }
        self.lsns.push_binary(&header.commit_lsn.0.to_be_bytes());
        self.times.push_binary(&header.commit_time.0.to_be_bytes());
        self.bounds.push_binary(&bound.0.to_be_bytes());
        self.rows.iter_mut().for_each(|rows| rows.end(bound, !joins));
        (self.last, self.last_time) = (header.commit_lsn, header.commit_time);
        self.transactions += 1;
        Ok(true)
    }

    /// Adds the rows of a transaction; answers whether no other one may be in its group, or nothing if they cannot be
    /// added.
    fn push_rows(&mut self, statements: &[Statement<'_>], plans: &[Plan]) -> Result<Option<bool>> {
        let mut alone = false;
        for (place, statement) in statements.iter().enumerate() {
            let kind = self.procedure.shape.kind_of(place, statement);
            let (Some(kind), Some(change)) = (kind, RowChange::of(&statement.change)) else {
                return Ok(None);
            };
            let (plan, rows) = (&plans[statement.plan], &mut self.rows[kind]);
            if !rows.push(plan, &change)? {
                return Ok(None);
            }
            if rows.met.is_some() && !plan.takes_many(&change) {
                // It gives its key to another row, or takes one.
                alone = true;
            }
        }
        let moves_many = alone && self.rows.iter().any(|rows| rows.count > rows.before + 1);
        Ok((!moves_many).then_some(alone))
    }

    pub(super) fn is_full(&self) -> bool {
        let values = self.rows.iter().flat_map(|rows| &rows.values);
        self.transactions >= TRANSACTIONS_MAX
            || values.map(Array::len_bytes).sum::<usize>() >= BYTES_MAX
    }

    /// The arrays, in the order of the procedure's parameters.
    pub(super) fn finish(self) -> Vec<Vec<u8>> {
        let mut arrays = vec![self.lsns, self.times];
        if self.procedure.shape.form != ProcedureForm::Together {
            arrays.push(self.bounds);
        }
        if self.procedure.shape.form == ProcedureForm::AsOwner {
            arrays.push(Array::of_text(self.settings.map(|settings| settings.to_json())));
        }
        for rows in self.rows {
            if self.procedure.shape.form == ProcedureForm::Together {
                arrays.push(rows.ends);
            }
            arrays.extend(rows.met.into_iter().flat_map(|met| [met.bounds, met.counts]));
            arrays.extend(rows.values);
        }
        arrays.into_iter().map(Array::finish).collect()
    }
}

#[cfg(test)]
mod tests;
