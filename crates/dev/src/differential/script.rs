//! The steps of a scenario, and their text form, which has one step per line.

use std::fmt;

const COMPARE: &str = "-- compare";
const SWITCHOVER: &str = "-- switchover";

/// A statement with this prefix is sent in the extended query protocol.
pub(super) const EXTENDED_PREFIX: &str = "/* extended */ ";
/// A statement with this prefix distributes tables. The script continues when their shards are in place.
pub(super) const PLACEMENT_PREFIX: &str = "/* placement */ ";
/// The order of the rows is compared for a statement that contains this comment.
pub(super) const ORDERED: &str = "/* ordered */";

/// One line of a script.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// A query string, in which `:schema` stands for the scenario's schema.
    Sql(String),
    /// Waits until all nodes have caught up, and compares them. Every script ends with an implicit comparison.
    Compare,
    /// Makes the next node the primary.
    Switchover,
}

/// Steps that run in one session, starting with an empty schema.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Script {
    /// The steps, in order.
    pub steps: Vec<Step>,
}

impl Step {
    pub(super) fn distributes_tables(&self) -> bool {
        matches!(self, Self::Sql(sql) if sql.starts_with(PLACEMENT_PREFIX))
    }

    /// Whether the step looks like a query on which later steps do not depend. No check relies on this.
    pub(super) fn is_read(&self) -> bool {
        let Self::Sql(sql) = self else { return false };
        let sql = sql.trim_start_matches(EXTENDED_PREFIX);
        ["select", "with", "table", "values", "("].iter().any(|word| sql.starts_with(word))
            && !["insert ", " set ", "delete ", "set_"].iter().any(|word| sql.contains(word))
    }
}

impl Script {
    /// Parses the text form. Empty lines and other comments are ignored.
    pub fn parse(text: &str) -> Self {
        let step = |line: &str| match line.trim() {
            COMPARE => Some(Step::Compare),
            SWITCHOVER => Some(Step::Switchover),
            line if line.is_empty() || line.starts_with("--") => None,
            line => Some(Step::Sql(line.strip_suffix(';').unwrap_or(line).to_owned())),
        };
        Self { steps: text.lines().filter_map(step).collect() }
    }
}

impl fmt::Display for Script {
    fn fmt(&self, output: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.steps.iter().try_for_each(|step| match step {
            Step::Sql(sql) => writeln!(output, "{sql};"),
            Step::Compare => writeln!(output, "{COMPARE}"),
            Step::Switchover => writeln!(output, "{SWITCHOVER}"),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_form_round_trips() {
        let text = "select 1; select 2;\n-- switchover\n-- compare\n";
        let script = Script::parse(&format!("-- a comment\n\n{text}"));
        assert_eq!(script.steps[1..], [Step::Switchover, Step::Compare]);
        assert_eq!(script.to_string(), text);
    }
}
