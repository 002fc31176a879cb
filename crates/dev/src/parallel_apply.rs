//! Counts the transactions that were applied in parallel, which shows whether a test has exercised parallel apply.

use std::collections::BTreeMap;
use std::fmt;

use anyhow::{Result, ensure};

use crate::http::metric;

/// The metric of the transactions that parallel workers have committed.
pub const TRANSACTIONS: &str = "synapsedb_replication_parallel_transactions_total";
/// The metric of the fallbacks to serial apply.
pub const FALLBACKS: &str = "synapsedb_replication_parallel_fallbacks_total";
const APPLIED: &str = "synapsedb_replication_applied_transactions_total";

/// Every agent of a test inherits this environment variable.
const FORCE: &str = "SYNAPSEDB_REPLICATION__PARALLEL_APPLY_FORCE";

/// Whether the environment forces parallel apply.
pub fn is_forced() -> bool {
    std::env::var(FORCE).is_ok_and(|value| value == "true")
}

/// The totals of all agents. They are lower bounds if an agent has restarted between two samples.
#[derive(Debug, Default)]
pub(crate) struct Usage {
    last_samples: BTreeMap<(i64, &'static str), u64>,
    parallel: u64,
    applied: u64,
    fallbacks: u64,
}

impl Usage {
    /// Adds a node's response to `/metrics`.
    pub(crate) fn sample(&mut self, node: i64, metrics: &str) {
        let Self { last_samples, parallel, applied, fallbacks } = self;
        for (name, total) in [(TRANSACTIONS, parallel), (APPLIED, applied), (FALLBACKS, fallbacks)]
        {
            let value = metric(metrics, name, "") as u64;
            let last = last_samples.insert((node, name), value).unwrap_or(0);
            *total += value.checked_sub(last).unwrap_or(value);
        }
    }

    /// Fails if parallel apply was forced without effect.
    pub(crate) fn check(&self) -> Result<()> {
        ensure!(
            self.parallel > 0 || !is_forced(),
            "{FORCE} is set, but no transaction was applied in parallel"
        );
        Ok(())
    }
}

impl fmt::Display for Usage {
    fn fmt(&self, output: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { parallel, applied, fallbacks, .. } = self;
        write!(
            output,
            "{parallel} of {applied} transactions applied in parallel, {fallbacks} fallbacks"
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn totals_survive_the_restart_of_an_agent() {
        let mut usage = Usage::default();
        for (node, value) in [(1, 5), (2, 1), (1, 7), (1, 2)] {
            usage.sample(node, &format!("{TRANSACTIONS} {value}"));
        }
        assert_eq!(usage.parallel, 10);
    }
}
