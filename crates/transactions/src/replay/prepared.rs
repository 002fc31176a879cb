//! The prepared statements of a vote session. Their parameters and result columns are in text format.

use std::collections::HashMap;
use std::error::Error;

use bytes::BytesMut;
use synapsedb_pg::client::Client;
use tokio_postgres::types::{Format, IsNull, ToSql, Type, to_sql_checked};
use tokio_postgres::{Row, Statement};

/// The total size of the SQL texts at which the statements are closed. A plan is about a hundred times larger.
const SQL_BYTES_MAX: usize = 128 << 10;

/// The statements by their SQL texts.
#[derive(Default)]
pub(super) struct PreparedStatements {
    statements: HashMap<String, Statement>,
    sql_bytes: usize,
}

impl PreparedStatements {
    /// The statement with this text, which is prepared if necessary.
    pub(super) async fn get(
        &mut self,
        client: &Client,
        sql: &str,
    ) -> Result<Statement, tokio_postgres::Error> {
        if let Some(statement) = self.statements.get(sql) {
            return Ok(statement.clone());
        }
        if self.sql_bytes >= SQL_BYTES_MAX {
            *self = Self::default();
        }
        let statement = client.prepare(sql).await?;
        self.sql_bytes += sql.len();
        self.statements.insert(sql.to_owned(), statement.clone());
        Ok(statement)
    }
}

/// Runs a statement.
pub(super) async fn query(
    client: &Client,
    statement: &Statement,
    parameters: &[Option<&str>],
) -> Result<Vec<Row>, tokio_postgres::Error> {
    let parameters: Vec<_> = parameters.iter().copied().map(TextParameter).collect();
    let parameters: Vec<_> = parameters.iter().map(|it| it as &(dyn ToSql + Sync)).collect();
    client.query(statement, &parameters).await
}

/// A value of any type in its text form, or null.
#[derive(Debug)]
struct TextParameter<'a>(Option<&'a str>);

impl ToSql for TextParameter<'_> {
    fn to_sql(&self, _: &Type, out: &mut BytesMut) -> Result<IsNull, Box<dyn Error + Sync + Send>> {
        let Some(text) = self.0 else { return Ok(IsNull::Yes) };
        out.extend_from_slice(text.as_bytes());
        Ok(IsNull::No)
    }

    fn accepts(_: &Type) -> bool {
        true
    }

    fn encode_format(&self, _: &Type) -> Format {
        Format::Text
    }

    to_sql_checked!();
}
