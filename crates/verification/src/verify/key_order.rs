//! Compares primary keys in SQL with the operators of their index, so that the comparisons can use the index.

use anyhow::Result;
use synapsedb_pg::client::Client;
use synapsedb_pg::quote;

use super::protocol::{Key, Range, TableDefinition};

const OPERATORS: [&str; 4] = ["<", "<=", "=", ">"];

/// A position in [`OPERATORS`].
#[derive(Clone, Copy)]
enum Operator {
    Less,
    LessOrEqual,
    Equal,
    Greater,
}

struct KeyColumn {
    /// The column of row `t`.
    operand: String,
    /// The casts that turn text into the other operand.
    casts: String,
    operators: [String; 4],
}

/// The columns of a primary key.
pub(super) struct KeyOrder(Vec<KeyColumn>);

impl KeyOrder {
    /// A key that has the operators of `pg_catalog`.
    pub(super) fn built_in(table: &TableDefinition) -> Self {
        let columns = table.key.iter().map(|column| KeyColumn {
            operand: format!("t.{}", quote::ident(&column.name)),
            casts: format!("::{}", column.r#type),
            operators: OPERATORS.map(str::to_owned),
        });
        Self(columns.collect())
    }

    pub(super) async fn load(client: &Client, table: &TableDefinition) -> Result<Self> {
        let (mut order, name) = (Self::built_in(table), &table.table);
        let rows = client
            .query_again(include_str!("sql/key_operators.sql"), &[&name.schema, &name.name])
            .await?;
        for (column, row) in order.0.iter_mut().zip(rows) {
            let cast = row.get::<_, Option<&str>>(0).unwrap_or_default();
            column.operand += cast;
            if let Some(input_type) = row.get::<_, Option<&str>>(5) {
                column.casts = format!("::{input_type}");
            }
            column.casts += cast;
            for (operator, place) in column.operators.iter_mut().zip(1_usize..) {
                if let Some(name) = row.get::<_, Option<String>>(place) {
                    *operator = name;
                }
            }
        }
        Ok(order)
    }

    /// The condition that each column, counted from 1, equals a text expression.
    pub(super) fn equals(&self, text: impl Fn(usize) -> String) -> String {
        let terms = self
            .0
            .iter()
            .zip(1..)
            .map(|(column, place)| column.compare(Operator::Equal, &text(place)));
        terms.collect::<Vec<_>>().join(" and ")
    }

    /// Disjoint conditions that together select a range. Each is a single range of the index.
    pub(super) fn conditions(&self, range: &Range) -> Vec<String> {
        let lower = self.bound(range.after.as_ref(), Operator::Greater, Operator::Greater);
        let upper = self.bound(range.through.as_ref(), Operator::Less, Operator::LessOrEqual);
        lower
            .iter()
            .flat_map(|lower| upper.iter().map(move |upper| format!("{lower} and {upper}")))
            .collect()
    }

    fn bound(&self, key: Option<&Key>, leading: Operator, last: Operator) -> Vec<String> {
        let values = key.into_iter().flatten().map(|text| quote::literal(text));
        let pairs: Vec<_> = self.0.iter().zip(values).collect();
        let Some((first, _)) = pairs.first() else { return vec!["true".to_owned()] };
        // A row comparison has one operator name for all columns.
        if self.0.iter().all(|column| column.operators == first.operators) {
            let (left, right): (Vec<_>, Vec<_>) = pairs
                .iter()
                .map(|(column, value)| {
                    (column.operand.as_str(), format!("{value}{}", column.casts))
                })
                .unzip();
            return vec![format!(
                "({}) {} ({})",
                left.join(", "),
                first.operators[last as usize],
                right.join(", ")
            )];
        }
        let (mut prefix, mut conditions) = (String::new(), Vec::new());
        for ((column, value), place) in pairs.iter().zip(1..) {
            let operator = if place == pairs.len() { last } else { leading };
            conditions.push(format!("{prefix}{}", column.compare(operator, value)));
            prefix += &format!("{} and ", column.compare(Operator::Equal, value));
        }
        conditions
    }
}

impl KeyColumn {
    fn compare(&self, operator: Operator, text: &str) -> String {
        format!("{} {} {text}{}", self.operand, self.operators[operator as usize], self.casts)
    }
}
