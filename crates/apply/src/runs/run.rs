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

use super::procedure::{Procedure, ProcedureForm};
use crate::plan::Plan;
use crate::plan::array::Array;
use crate::plan::element::Element;
use crate::plan::shape::{RowChange, Shape};

/// The size of the values at which a run is full.
const BYTES_MAX: usize = 256 << 10;

/// The bound of a row that a later change in its group overwrites. It precedes every commit time.
const SUPERSEDED: Timestamp = Timestamp(i64::MIN);

/// A statement that a procedure can apply.
pub(super) struct Statement<'f> {
    pub(super) plan: usize,
    pub(super) change: Change<'f>,
}

impl Statement<'_> {
    /// Whether the statement has this plan and shape.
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
    /// One array for each value of the statement.
    values: Vec<Array>,
    /// The number of rows now, and at the end of the last transaction.
    count: u32,
    before: u32,
    /// The number of rows at the end of each transaction.
    ends: Array,
    /// Present for multi-row updates and deletes.
    expected: Option<ExpectedRows>,
}

/// The rows that the statement for a group must affect.
struct ExpectedRows {
    /// For each row, the commit time up to which its writer had certainly seen other writes.
    bounds: Array,
    /// How many rows the group affects up to the end of each transaction.
    counts: Array,
    /// The rows that the group affects so far, and the last change of each.
    last: HashMap<Digest, u32>,
    /// The rows of the current transaction.
    rows: Vec<Digest>,
}

impl RowArrays {
    fn new(elements: &[Element], checks_row_count: bool) -> Self {
        let expected = || ExpectedRows {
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
            expected: checks_row_count.then(expected),
        }
    }

    /// Adds the row of a change, and returns whether it could be encoded.
    fn push(&mut self, plan: &Plan, change: &RowChange<'_, '_>) -> Result<bool> {
        if let Some(expected) = &mut self.expected {
            let Some(row) = plan.row_of(change) else { return Ok(false) };
            expected.rows.push(row);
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

    /// Removes the rows of the current transaction.
    fn discard_pending(&mut self) {
        self.values.iter_mut().for_each(|array| array.keep(self.before));
        self.count = self.before;
        if let Some(expected) = &mut self.expected {
            expected.rows.clear();
        }
    }

    /// Ends the current transaction. `begins` specifies whether it is the first of a group.
    fn end(&mut self, bound: Timestamp, begins: bool) {
        if let Some(expected) = &mut self.expected {
            if begins {
                expected.last.clear();
            }
            for (row, place) in expected.rows.drain(..).zip(self.before..) {
                // Only the final version is written, provided that the first writer had seen the local row.
                let bound = match expected.last.insert(row, place) {
                    Some(earlier) => expected.bounds.replace(earlier, SUPERSEDED.0),
                    None => bound.0,
                };
                expected.bounds.push_binary(&bound.to_be_bytes());
            }
            expected.counts.push_binary(&(expected.last.len() as u32).to_be_bytes());
        }
        self.ends.push_binary(&self.count.to_be_bytes());
        self.before = self.count;
    }
}

/// Consecutive transactions of one shape.
pub(super) struct Run {
    pub(super) procedure: Arc<Procedure>,
    lsns: Array,
    /// The commit time of each transaction that ends a group, and NULL for the others.
    times: Array,
    /// The bound of each transaction. Sent only if the transactions run separately.
    bounds: Array,
    /// The writer's settings, which all transactions of the run share.
    pub(super) settings: Option<WriterSettings>,
    /// One entry per kind of row, or per statement if the transactions run separately.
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
        let rows = statements
            .map(|statement| RowArrays::new(&statement.elements, statement.checks_row_count));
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

    /// Adds a transaction of the run's shape, to the last group if that has fewer than `group_max`. Returns false, and
    /// adds nothing, if a value cannot be encoded.
    pub(super) fn push(
        &mut self,
        header: &Header,
        bound: Timestamp,
        (statements, plans): (&[Statement<'_>], &[Plan]),
        group_max: usize,
    ) -> Result<bool> {
        assert!(header.commit_lsn > self.last, "a run must be in the commit order of its origin");
        let Some(alone) = self.push_rows(statements, plans)? else {
            self.rows.iter_mut().for_each(RowArrays::discard_pending);
            return Ok(false);
        };
        let joins = !alone && self.group.takes(header.commit_time, group_max);
        if joins {
            self.times.pop();
            self.times.push(Value::Null)?;
        } else {
            // An empty group accepts no further transaction.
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

    /// Counts a skipped transaction toward the last group, whose writers are searched among consecutive transactions.
    pub(super) fn skip(&mut self, header: &Header, group_max: usize) {
        if !self.group.takes(header.commit_time, group_max) {
            self.group = Group::default();
        }
    }

    /// Adds the rows of a transaction, and returns whether it needs its own group; `None` if they cannot be added.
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
            if rows.expected.is_some() && !plan.takes_many(&change) {
                // The change may transfer a key between rows.
                alone = true;
            }
        }
        let moves_many = alone && self.rows.iter().any(|rows| rows.count > rows.before + 1);
        Ok((!moves_many).then_some(alone))
    }

    pub(super) fn is_full(&self) -> bool {
        let values = self.rows.iter().flat_map(|rows| &rows.values);
        self.transactions >= self.procedure.limit.get()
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
            arrays.extend(
                rows.expected.into_iter().flat_map(|expected| [expected.bounds, expected.counts]),
            );
            arrays.extend(rows.values);
        }
        arrays.into_iter().map(Array::finish).collect()
    }
}

#[cfg(test)]
mod tests;
