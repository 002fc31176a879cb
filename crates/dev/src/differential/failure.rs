//! The ways in which a scenario can fail.

use std::collections::BTreeMap;
use std::fmt::{self, Write as _};

use super::refusals::FEATURE_NOT_SUPPORTED;

/// The number of differing rows that a failure shows.
const SHOWN_ROWS_MAX: usize = 6;

/// The kind of failure. Shrinking preserves it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Symptom {
    /// The cluster and the plain server returned different SQLSTATEs.
    Sqlstate {
        /// The SQLSTATE of the plain server.
        expected: String,
        /// The SQLSTATE of the cluster.
        actual: String,
    },
    /// The cluster and the plain server returned different rows, row counts or columns.
    Results,
    /// The nodes have different definitions.
    Definitions,
    /// The nodes have different rows.
    Rows,
    /// A node quarantined a change, resolved a conflict, or found or repaired a difference.
    Incident,
    /// Replication stalled, or a switchover or a connection failed.
    Unavailable,
}

/// A difference between the cluster and a plain server, or between nodes.
#[derive(Clone, Debug)]
pub struct Failure {
    /// The kind of failure.
    pub symptom: Symptom,
    /// The evidence.
    pub detail: String,
}

impl From<anyhow::Error> for Failure {
    fn from(error: anyhow::Error) -> Self {
        Self { symptom: Symptom::Unavailable, detail: format!("{error:#}") }
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, output: &mut fmt::Formatter<'_>) -> fmt::Result {
        let summary = match &self.symptom {
            Symptom::Sqlstate { actual, .. } if actual == FEATURE_NOT_SUPPORTED => {
                "the manual does not list this refusal"
            }
            Symptom::Sqlstate { .. } => "the SQLSTATE differs from the plain server's",
            Symptom::Results => "the result differs from the plain server's",
            Symptom::Definitions => "definitions differ between nodes",
            Symptom::Rows => "rows differ between nodes",
            Symptom::Incident => "a node did not apply a change as it was written",
            Symptom::Unavailable => "the cluster is unavailable",
        };
        write!(output, "{summary}\n{}", self.detail.trim_end())
    }
}

/// Compares two named multisets of rows, and lists the first rows that one has in excess.
pub(super) fn row_difference(left: (&str, &[String]), right: (&str, &[String])) -> Option<String> {
    let mut excess = BTreeMap::<&str, i64>::new();
    for (rows, sign) in [(left.1, 1), (right.1, -1)] {
        for row in rows {
            *excess.entry(row).or_default() += sign;
        }
    }
    let mut text = String::new();
    for (row, count) in excess.iter().filter(|(_, count)| **count != 0).take(SHOWN_ROWS_MAX) {
        let side = if *count > 0 { left.0 } else { right.0 };
        let _ = writeln!(text, "only on {side}: {row:.400}");
    }
    (!text.is_empty()).then_some(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duplicates_count_but_order_does_not() {
        let rows = ["a", "b", "a"].map(str::to_owned);
        assert_eq!(row_difference(("x", &rows[..2]), ("y", &rows[1..])), None);
        let difference = row_difference(("x", &rows[..2]), ("y", &rows));
        assert_eq!(difference.as_deref(), Some("only on y: a\n"));
    }
}
