//! Compares a client's two responses, and defines the only differences that are allowed.

use std::collections::{BTreeMap, BTreeSet};

use super::connection::{Reply, Response};
use crate::differential::failure::{Failure, Symptom};
use crate::differential::sandbox::SUCCESS;

/// Starts the name of a column that shows a custom parameter.
const CUSTOM_PREFIX: &str = "app.";
/// A column with a constant that was evaluated during parse analysis.
const CACHED_COLUMN: &str = "cached";
/// A column that evaluates the same constant at each execution. It precedes [`CACHED_COLUMN`].
const FRESH_COLUMN: &str = "fresh";
const SEQUENCE_COLUMNS: [&str; 3] = ["nextval", "currval", "lastval"];

/// A documented difference that reveals no data of another client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Allowance {
    ParameterNameCase,
    Reanalysis,
    ApplicationName,
}

/// The state of the comparison during one schedule.
#[derive(Default)]
pub(super) struct Comparison {
    pub(super) allowances: Vec<Allowance>,
    /// The client's initial `application_name`, if its current transaction has reset parameters.
    pub(super) reset_application: Option<String>,
    /// The cluster's value for each sequence value of the plain server. Nodes draw from different ranges.
    sequence_values: BTreeMap<String, String>,
    /// The values of [`FRESH_COLUMN`] that each client has received from the plain server.
    fresh_values: BTreeSet<(u32, String)>,
}

impl Allowance {
    pub(super) fn description(self) -> &'static str {
        match self {
            Self::ParameterNameCase => "the name of a custom parameter had another letter case",
            Self::ApplicationName => "application_name was empty in the transaction that reset it",
            Self::Reanalysis => "a statement was analyzed again under the client's own settings",
        }
    }
}

impl Comparison {
    pub(super) fn check(
        &mut self,
        client: u32,
        expected: &Response,
        actual: &Response,
    ) -> Result<(), Failure> {
        if !self.replies_match(client, &expected.replies, &actual.replies) {
            let detail =
                format!("plain server: {}\ncluster:      {}", describe(expected), describe(actual));
            let (expected, actual) = (sqlstate(expected).to_owned(), sqlstate(actual).to_owned());
            let symptom = match expected == actual {
                true => Symptom::Results,
                false => Symptom::Sqlstate { expected, actual },
            };
            return Err(Failure { symptom, detail });
        }
        Ok(())
    }

    fn replies_match(&mut self, client: u32, expected: &[Reply], actual: &[Reply]) -> bool {
        let mut columns: &[String] = &[];
        for pair in expected.iter().zip(actual) {
            if let Reply::Columns(names) = pair.0 {
                columns = names;
            }
            let is_match = match pair {
                (Reply::Row(left), Reply::Row(right))
                    if left.len() == columns.len() && right.len() == columns.len() =>
                {
                    columns.iter().zip(left).zip(right).all(|((column, left), right)| {
                        self.values_match(client, column, left.as_deref(), right.as_deref())
                    })
                }
                (Reply::Columns(left), Reply::Columns(right)) if is_other_case(left, right) => {
                    self.allowances.push(Allowance::ParameterNameCase);
                    true
                }
                (left, right) => left == right,
            };
            if !is_match {
                return false;
            }
        }
        expected.len() == actual.len()
    }

    fn values_match(
        &mut self,
        client: u32,
        column: &str,
        expected: Option<&str>,
        actual: Option<&str>,
    ) -> bool {
        if column == FRESH_COLUMN {
            self.fresh_values.extend(expected.map(|value| (client, value.to_owned())));
        }
        let allowance = match (expected, actual) {
            (Some(expected), Some(actual)) if SEQUENCE_COLUMNS.contains(&column) => {
                let is_new = !self.sequence_values.values().any(|value| value == actual);
                let previous = self.sequence_values.insert(expected.to_owned(), actual.to_owned());
                return previous.map_or(is_new, |previous| previous == actual);
            }
            _ if expected == actual => return true,
            (Some(_), Some("")) if expected == self.reset_application.as_deref() => {
                Allowance::ApplicationName
            }
            (Some(_), Some(actual))
                if column == CACHED_COLUMN
                    && self.fresh_values.contains(&(client, actual.to_owned())) =>
            {
                Allowance::Reanalysis
            }
            _ => return false,
        };
        self.allowances.push(allowance);
        true
    }
}

fn sqlstate(response: &Response) -> &str {
    response.error.as_ref().map_or(SUCCESS, |error| error.sqlstate.as_str())
}

fn is_custom(column: &str) -> bool {
    column.to_ascii_lowercase().starts_with(CUSTOM_PREFIX)
}

/// Whether two column names of a custom parameter differ only in case. `SHOW` uses the spelling of the statement that
/// first defined the parameter in the backend.
fn is_other_case(expected: &[String], actual: &[String]) -> bool {
    let ([expected], [actual]) = (expected, actual) else { return false };
    is_custom(expected) && expected != actual && expected.eq_ignore_ascii_case(actual)
}

fn describe(response: &Response) -> String {
    let message = response.error.as_ref().map(|error| format!(" {error}")).unwrap_or_default();
    format!("{:?}{message}", response.replies)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_leaked_from_another_client_are_a_mismatch() {
        let mut comparison = Comparison::default();
        for (client, column, expected, actual, is_match) in [
            (1, "app.tenant", None, Some(""), false),
            (1, "app.tenant", None, Some("north"), false),
            (1, "app.tenant", Some("north"), Some(""), false),
            (1, "note", None, Some(""), false),
            (1, "fresh", Some("9"), Some("9"), true),
            (1, "cached", Some("0"), Some("9"), true),
            (2, "cached", Some("0"), Some("9"), false),
            (1, "nextval", Some("1"), Some("71"), true),
            (2, "nextval", Some("2"), Some("72"), true),
            (1, "currval", Some("1"), Some("71"), true),
            (1, "currval", Some("1"), Some("72"), false),
            (3, "lastval", Some("3"), Some("72"), false),
        ] {
            let result = comparison.values_match(client, column, expected, actual);
            assert_eq!(result, is_match, "{client} {column} {expected:?} {actual:?}");
        }
    }
}
