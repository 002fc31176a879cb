//! The errors and warnings of the checks, and their report, which must fit into the result of a job's step.

use synapsedb_core::job::MESSAGE_BYTES_MAX;

use crate::tables::{NAMES_MAX, enumerate_first};

/// Leaves room for the text before and after the report.
const REPORT_BYTES_MAX: usize = MESSAGE_BYTES_MAX - 250;

/// Messages, each with the names that it concerns. A message without names is not recorded.
#[derive(Default)]
pub(super) struct Findings {
    errors: Vec<(String, Vec<String>)>,
    warnings: Vec<(String, Vec<String>)>,
}

impl Findings {
    pub(super) fn error(&mut self, message: &str, names: Vec<String>) {
        self.errors.extend((!names.is_empty()).then(|| (format!("- {message}"), names)));
    }

    pub(super) fn warn(&mut self, message: &str, names: Vec<String>) {
        self.warnings.extend((!names.is_empty()).then(|| (format!("Warning: {message}"), names)));
    }

    pub(super) fn has_errors(&self) -> bool {
        !self.errors.is_empty()
    }

    /// Each finding follows a line break. If the report must be shortened, the complete report is logged.
    pub(super) fn report(&self) -> String {
        let fits = |lines: &Vec<String>| lines.concat().len() <= REPORT_BYTES_MAX;
        let complete = self.lines(usize::MAX);
        let fitting = (1..=NAMES_MAX).rev().map(|count| self.lines(count)).find(fits);
        let mut lines = fitting.unwrap_or_else(|| self.lines(1));
        while !fits(&lines) {
            lines.pop();
        }
        if lines != complete {
            tracing::warn!("findings of the import's checks:{}", complete.concat());
            let (shown, all) = (lines.len(), complete.len());
            lines.push(format!("\nShowing {shown} of {all} findings; the primary's agent log has the complete lists."));
        }
        lines.concat()
    }

    fn lines(&self, names_max: usize) -> Vec<String> {
        let all = self.errors.iter().chain(&self.warnings);
        all.map(|(message, names)| format!("\n{message}: {}.", enumerate_first(names, names_max)))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_report_omits_names_before_findings_and_notes_the_omission() {
        for (count, expected) in [(10, "10 of 10 findings"), (50, " of 50 findings")] {
            let mut findings = Findings::default();
            (1..count).for_each(|_| findings.warn("Not copied", vec!["n".repeat(60); 8]));
            findings.error("No key", vec!["t".to_owned()]);
            let report = findings.report();
            assert!(report.starts_with("\n- No key: t.") && report.contains(expected), "{report}");
            assert!(report.len() < MESSAGE_BYTES_MAX - 100);
        }
    }
}
