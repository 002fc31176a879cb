//! Counts of the generated statements, which show whether the workload is effective.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt;

use super::failure::Symptom;
use super::refusals::FEATURE_NOT_SUPPORTED;
use super::sandbox::{Outcome, SUCCESS};

pub(super) const REFUSED_PERCENT_MAX: usize = 5;

/// The counts of one kind of statement.
#[derive(Clone, Copy, Debug, Default)]
pub struct Counts {
    /// Query strings. Transaction control is not counted.
    pub statements: usize,
    /// The statements that failed with the same SQLSTATE on both sides.
    pub errors: usize,
    /// The statements that wrote or returned at least one row.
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
    wrong_results: usize,
    spurious_errors: usize,
    /// The number of refusals, by the manual's quotation of the message.
    refusals: BTreeMap<String, usize>,
    kinds: BTreeMap<String, Counts>,
    sqlstates: BTreeMap<String, usize>,
}

impl Statistics {
    /// Checks the share of refused statements.
    ///
    /// # Errors
    /// When it exceeds the limit.
    pub fn check_refusals(&self) -> anyhow::Result<()> {
        let (refused, total) = (self.refused(), self.total.statements);
        anyhow::ensure!(
            refused * 100 <= total * REFUSED_PERCENT_MAX,
            "the cluster refused {refused} of {total} statements, which is more than {REFUSED_PERCENT_MAX}%"
        );
        Ok(())
    }

    pub(super) fn record_refusal(&mut self, quotation: &str) {
        *self.refusals.entry(quotation.to_owned()).or_default() += 1;
    }

    pub(super) fn record_failure(&mut self, symptom: &Symptom) {
        match symptom {
            Symptom::Sqlstate { actual, .. } => match actual.as_str() {
                SUCCESS => self.wrong_results += 1,
                FEATURE_NOT_SUPPORTED => self.record_refusal("(not in the manual)"),
                _ => self.spurious_errors += 1,
            },
            Symptom::Results | Symptom::Definitions | Symptom::Rows | Symptom::Incident => {
                self.wrong_results += 1
            }
            Symptom::Unavailable => self.spurious_errors += 1,
        }
    }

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

    fn refused(&self) -> usize {
        self.refusals.values().sum()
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
        writeln!(
            output,
            "\n{} switchovers, {} node comparisons",
            self.switchovers, self.comparisons
        )?;
        let (wrong, spurious, refused) = (self.wrong_results, self.spurious_errors, self.refused());
        write!(output, "{wrong} wrong results, {spurious} spurious errors, {refused} refusals")?;
        self.refusals
            .iter()
            .try_for_each(|(message, count)| write!(output, "\n{count:7} {message}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn at_most_one_statement_in_twenty_may_be_refused() {
        let mut statistics = Statistics::default();
        statistics.record_refusal("PREPARE");
        for _ in 0..20 {
            assert!(statistics.check_refusals().is_err());
            statistics.record("select", &Outcome::success());
        }
        assert!(statistics.check_refusals().is_ok());
    }
}
