//! Runs a statement in the extended query protocol, with bind parameters and binary results.

use std::error::Error;
use std::pin::pin;

use futures_util::TryStreamExt as _;
use tokio_postgres::Client;
use tokio_postgres::types::private::BytesMut;
use tokio_postgres::types::{Format, FromSql, IsNull, ToSql, Type, to_sql_checked};

use super::sandbox::Outcome;

/// Starts a string literal that is sent as a parameter. The literal cannot contain a quote.
const PARAMETER_START: &str = "/*?*/'";

type ConversionError = Box<dyn Error + Send + Sync>;

/// A parameter of any type. Like most drivers, the test sends integers in binary format.
#[derive(Debug, PartialEq)]
pub(super) struct Parameter<'a>(pub(super) &'a str);

/// A value of any type in binary format.
struct Value<'a>(&'a [u8]);

pub(super) async fn send(client: &Client, sql: &str) -> Result<Outcome, tokio_postgres::Error> {
    let (sql, parameters) = extract_parameters(sql);
    let statement = client.prepare(&sql).await?;
    let mut outcome = Outcome::success();
    for column in statement.columns() {
        outcome.columns.push(format!("{} {}", column.name(), column.type_().name()));
    }
    let mut rows = pin!(client.query_raw(&statement, parameters).await?);
    while let Some(row) = rows.try_next().await? {
        let values = (0..row.len()).map(|column| match row.get(column) {
            Some(Value(bytes)) => bytes.escape_ascii().to_string(),
            None => "\\N".to_owned(),
        });
        outcome.rows.push(values.collect::<Vec<_>>().join("|"));
    }
    outcome.counts.extend(rows.rows_affected());
    Ok(outcome)
}

pub(super) fn extract_parameters(mut rest: &str) -> (String, Vec<Parameter<'_>>) {
    let (mut sql, mut parameters) = (String::new(), Vec::new());
    while let Some((before, literal)) = rest.split_once(PARAMETER_START)
        && let Some((value, after)) = literal.split_once('\'')
    {
        parameters.push(Parameter(value));
        sql += &format!("{before}${}", parameters.len());
        rest = after;
    }
    (sql + rest, parameters)
}

impl ToSql for Parameter<'_> {
    fn to_sql(&self, data_type: &Type, output: &mut BytesMut) -> Result<IsNull, ConversionError> {
        match *data_type {
            Type::INT4 => self.0.parse::<i32>()?.to_sql(data_type, output),
            Type::INT8 => self.0.parse::<i64>()?.to_sql(data_type, output),
            _ => self.0.to_sql(&Type::TEXT, output),
        }
    }

    fn encode_format(&self, data_type: &Type) -> Format {
        if matches!(*data_type, Type::INT4 | Type::INT8) { Format::Binary } else { Format::Text }
    }

    fn accepts(_: &Type) -> bool {
        true
    }

    to_sql_checked!();
}

impl<'a> FromSql<'a> for Value<'a> {
    fn from_sql(_: &Type, bytes: &'a [u8]) -> Result<Self, ConversionError> {
        Ok(Self(bytes))
    }

    fn accepts(_: &Type) -> bool {
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_marked_literals_become_parameters() {
        let (sql, parameters) = extract_parameters("select /*?*/'1'::int, 'a', /*?*/''");
        assert_eq!(sql, "select $1::int, 'a', $2");
        assert_eq!(parameters, [Parameter("1"), Parameter("")]);
    }
}
