//! Counts what the schedules exercised, and groups their findings by anomaly and rule.

use std::collections::BTreeMap;
use std::fmt;

use anyhow::{Result, ensure};

use super::finding::{Anomaly, Example};
use super::history::{History, SERIALIZATION_FAILURE};
use crate::differential::refusals::FEATURE_NOT_SUPPORTED;
use crate::differential::sandbox::SUCCESS;
use crate::differential::statistics::REFUSED_PERCENT_MAX;

const SHOWN_SEEDS_MAX: usize = 8;

/// The result of a campaign.
#[derive(Default)]
pub struct Summary {
    pub(super) total: Counts,
    pub(super) groups: BTreeMap<(Anomaly, String), Group>,
    rules: BTreeMap<String, Counts>,
    /// The number of responses by SQLSTATE, for refusals and serialization failures also by message.
    errors: BTreeMap<String, usize>,
}

/// Numbers of schedules.
#[derive(Default)]
pub(super) struct Counts {
    pub(super) schedules: usize,
    waited: usize,
    presumed: usize,
    retried: usize,
    refused: usize,
    starved: usize,
    early: usize,
    pub(super) failed: usize,
}

/// The examples by seed.
pub(super) type Group = BTreeMap<u64, Example>;

impl Summary {
    /// Checks that the campaign has passed.
    ///
    /// # Errors
    /// When a schedule has failed, or too many were refused.
    pub fn check(&self) -> Result<()> {
        let Counts { schedules, refused, failed, .. } = self.total;
        ensure!(failed == 0, "{failed} of {schedules} schedules failed");
        ensure!(
            refused * 100 <= schedules * REFUSED_PERCENT_MAX,
            "the cluster refused {refused} of {schedules} schedules, which is more than {REFUSED_PERCENT_MAX}%"
        );
        Ok(())
    }

    /// Returns the anomaly of each group of findings.
    pub fn anomalies(&self) -> Vec<Anomaly> {
        self.groups.keys().map(|(anomaly, _)| anomaly.clone()).collect()
    }

    /// Returns the number of schedules in which a server reported a lock wait.
    pub fn waited(&self) -> usize {
        self.total.waited
    }

    pub(super) fn record(
        &mut self,
        rule: &str,
        seed: u64,
        history: &History,
        mut examples: Vec<Example>,
    ) {
        let is_early =
            examples.extract_if(.., |it| it.finding.anomaly == Anomaly::EarlyCheck).count() > 0;
        let mut is_refused = false;
        for call in history.attempts.iter().flat_map(|attempt| &attempt.calls) {
            let error = match call.outcome.sqlstate.as_str() {
                "" | SUCCESS => continue,
                FEATURE_NOT_SUPPORTED => {
                    is_refused = true;
                    call.outcome.to_string()
                }
                SERIALIZATION_FAILURE => {
                    let message = call.outcome.message.replace(char::is_numeric, "N");
                    format!("ERROR {SERIALIZATION_FAILURE}: {message}")
                }
                sqlstate => format!("ERROR {sqlstate}"),
            };
            *self.errors.entry(error).or_default() += 1;
        }
        let has_starved = examples.iter().any(|example| {
            matches!(example.finding.anomaly, Anomaly::Starvation | Anomaly::EndlessRetries)
        });
        for counts in [&mut self.total, self.rules.entry(rule.to_owned()).or_default()] {
            counts.schedules += 1;
            counts.waited += usize::from(history.has_lock_wait);
            counts.presumed += usize::from(history.presumed_waits > 0);
            counts.retried += usize::from(history.attempts.iter().any(|each| each.needs_retry()));
            counts.refused += usize::from(is_refused);
            counts.starved += usize::from(has_starved);
            counts.early += usize::from(is_early);
            counts.failed += usize::from(!examples.is_empty());
        }
        for example in examples {
            let key = (example.finding.anomaly.clone(), rule.to_owned());
            self.groups.entry(key).or_default().insert(seed, example);
        }
    }
}

impl fmt::Display for Counts {
    fn fmt(&self, output: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { schedules, waited, presumed, retried, refused, starved, early, failed } = self;
        let counts = [schedules, waited, presumed, retried, refused, starved, early, failed];
        counts.iter().try_for_each(|count| write!(output, "{count:10}"))
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, output: &mut fmt::Formatter<'_>) -> fmt::Result {
        let titles =
            ["schedules", "waited", "presumed", "retried", "refused", "starved", "early", "failed"];
        writeln!(output, "{:16}{}", "rule", titles.map(|title| format!("{title:>10}")).concat())?;
        for (rule, counts) in &self.rules {
            writeln!(output, "{rule:16}{counts}")?;
        }
        writeln!(output, "{:16}{}", "total", self.total)?;
        for (error, count) in &self.errors {
            writeln!(output, "{count:6} {error}")?;
        }
        for ((anomaly, rule), group) in &self.groups {
            let seeds: Vec<&u64> = group.keys().take(SHOWN_SEEDS_MAX).collect();
            writeln!(
                output,
                "{:6} FAILED {anomaly} in {rule}, first seeds {seeds:?}",
                group.len()
            )?;
        }
        Ok(())
    }
}
