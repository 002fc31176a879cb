//! A row as parameters of a statement that logs a conflict or calls a merge function. The server builds the JSON of
//! large values, so that the agent does not copy them.

use synapsedb_core::change::Value;
use synapsedb_pg::quote;

use super::statement;
use crate::plan::Plan;
use crate::session::Parameter;
use crate::session::bind::SHARED_BYTES_MIN;

/// The total size of a row's large values in the log. A `jsonb` value is limited to 256 MiB, and the server needs
/// several times its size to build it.
const LOGGED_BYTES_MAX: usize = 64 << 20;

/// See the [module](self).
pub(super) struct LoggedRow<'a> {
    /// The values that are not large, as a JSON object of strings.
    pub(super) json: String,
    /// The large values and their columns.
    large: Vec<(&'a str, &'a [u8])>,
    /// The columns whose values exceed the limit.
    pub(super) omitted: Vec<&'a str>,
}

impl<'a> LoggedRow<'a> {
    pub(super) fn new(plan: &'a Plan, row: &[Value<'a>]) -> Self {
        Self::with_limit(plan, row, LOGGED_BYTES_MAX)
    }

    /// Omits the large values that exceed this total size.
    pub(super) fn with_limit(plan: &'a Plan, row: &[Value<'a>], mut bytes_left: usize) -> Self {
        let (mut small, mut large, mut omitted) = (row.to_vec(), Vec::new(), Vec::new());
        for (column, value) in plan.columns.iter().zip(&mut small) {
            let Value::Text(text) = *value else { continue };
            if text.len() < SHARED_BYTES_MIN {
                continue;
            }
            *value = Value::Unchanged;
            match bytes_left.checked_sub(text.len()) {
                Some(left) => {
                    bytes_left = left;
                    large.push((column.local.name.as_str(), text));
                }
                None => omitted.push(column.local.name.as_str()),
            }
        }
        Self { json: statement::json(plan, &small, false), large, omitted }
    }

    /// Appends the large values to `parameters`, and returns a `jsonb` expression for the row. Parameters 1 and 2 are
    /// the schema and the table, and parameter `json` is [`LoggedRow::json`].
    pub(super) fn sql(&self, json: usize, parameters: &mut Vec<Parameter<'a>>) -> String {
        let texts = self.texts_sql(&format!("${json}"), parameters);
        format!("synapsedb.typed_as_owner($1, $2, {texts})")
    }

    /// Appends the large values to `parameters`, and returns a `text` expression for the row as a JSON object of texts.
    /// `json` is an expression for [`LoggedRow::json`].
    pub(super) fn texts_sql(&self, json: &str, parameters: &mut Vec<Parameter<'a>>) -> String {
        if self.large.is_empty() {
            return json.to_owned();
        }
        let pair = |(name, text): &(&str, &'a [u8])| {
            parameters.push(Parameter::Text(text));
            format!("{}, ${}", quote::literal(name), parameters.len())
        };
        let pairs = self.large.iter().map(pair).collect::<Vec<_>>().join(", ");
        format!("({json}::jsonb || jsonb_object(array[{pairs}]::text[]))::text")
    }
}
