//! Counts of the generated statements, which show whether the workload is effective.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt;

use super::sandbox::Outcome;

/// The counts of one kind of statement.
#[derive(Clone, Copy, Debug, Default)]
pub struct Counts {
    /// Query strings. Transaction control is not counted.
    pub statements: usize,
    /// Those that failed with the same SQLSTATE on both sides.
    pub errors: usize,
    /// Those that wrote or returned at least one row.
    pub with_rows: usize,
}

/// The counts of a run.
#[derive(Debug, Default)]
pub struct Statistics {
    /// Completed switchovers.
    pub switchovers: usize,
    /// Comparisons of all nodes.
    pub comparisons: usize,
    /// The counts of all kinds together.
    pub total: Counts,
    kinds: BTreeMap<String, Counts>,
    sqlstates: BTreeMap<String, usize>,
}

impl Statistics {
    pub(super) fn record(&mut self, kind: &str, outcome: &Outcome) {
        for counts in [&mut self.total, self.kinds.entry(kind.to_owned()).or_default()] {
            counts.statements += 1;
            counts.errors += usize::from(!outcome.is_success());
            counts.with_rows += usize::from(outcome.counts.iter().any(|count| *count > 0));
        }
        if !outcome.is_success() {
            *self.sqlstates.entry(outcome.sqlstate.clone()).or_default() += 1;
        }
    }
}

impl fmt::Display for Statistics {
    fn fmt(&self, output: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(output, "{:32} statements  with rows  failed on both sides", "kind")?;
        let kinds = self.kinds.iter().map(|(kind, counts)| (kind.as_str(), counts));
        for (kind, counts) in kinds.chain([("total", &self.total)]) {
            let Counts { statements, errors, with_rows } = counts;
            writeln!(output, "{kind:32} {statements:10} {with_rows:10} {errors:21}")?;
        }
        let mut sqlstates: Vec<_> = self.sqlstates.iter().collect();
        sqlstates.sort_by_key(|(_, count)| Reverse(**count));
        write!(output, "SQLSTATEs:")?;
        for (sqlstate, count) in sqlstates {
            write!(output, " {sqlstate} ({count})")?;
        }
        write!(output, "\n{} switchovers, {} node comparisons", self.switchovers, self.comparisons)
    }
}
