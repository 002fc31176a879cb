//! Lists tables, and compares their rows on two servers.

use anyhow::Result;
use synapsedb_pg::client::Client;

/// How many names a message lists.
pub(crate) const NAMES_MAX: usize = 8;

pub(crate) struct Table {
    /// The qualified and quoted name.
    pub(crate) name: String,
    /// The quoted names of the columns that are not generated.
    pub(crate) columns: String,
    pub(crate) pages: u64,
    /// The size of the table, including its TOAST table.
    pub(crate) bytes: u64,
    /// The quoted columns of the primary key, if that is its replica identity.
    pub(crate) key: Option<String>,
}

pub(crate) async fn list(client: &Client) -> Result<Vec<Table>> {
    let table = |row: tokio_postgres::Row| {
        let [pages, bytes] =
            [2, 3].map(|column| row.get::<_, Option<i64>>(column).unwrap_or(0).cast_unsigned());
        Table { name: row.get(0), columns: row.get(1), pages, bytes, key: row.get(4) }
    };
    Ok(client.query(include_str!("tables.sql"), &[]).await?.into_iter().map(table).collect())
}

impl Table {
    /// Returns the number of rows, or a description of the table if they differ.
    pub(crate) async fn compare(
        &self,
        remote: &Client,
        local: &Client,
    ) -> Result<Result<i64, String>> {
        let (name, hash) = (&self.name, hash(&self.columns));
        let sql = format!("select count(*), coalesce(sum({hash}), 0)::text from only {name}");
        let (there, here) =
            tokio::try_join!(remote.query_one(&sql, &[]), local.query_one(&sql, &[]))?;
        let [there, here] =
            [there, here].map(|row| (row.get::<_, i64>(0), row.get::<_, String>(1)));
        Ok(if there == here { Ok(here.0) } else { Err(self.describe_difference(here.0, there.0)) })
    }

    /// Describes a table that differs, given the number of rows on each side.
    pub(crate) fn describe_difference(&self, local: i64, remote: i64) -> String {
        match local == remote {
            true => format!("{} (different values)", self.name),
            false => format!("{} ({local} rows in the cluster, {remote} outside)", self.name),
        }
    }
}

/// A `bigint` expression that does not depend on the encoding or on the byte order of the server.
pub(crate) fn hash(columns: &str) -> String {
    format!("('x' || md5(convert_to(row({columns})::text, 'UTF8')))::bit(64)::bigint")
}

/// The first few of a list of names.
pub(crate) fn enumerate(names: &[String]) -> String {
    enumerate_first(names, NAMES_MAX)
}

pub(crate) fn enumerate_first(names: &[String], count: usize) -> String {
    match names.split_at_checked(count) {
        Some((first, rest @ [_, ..])) => format!("{} and {} more", first.join(", "), rest.len()),
        _ => names.join(", "),
    }
}

/// The first column of a query.
pub(crate) async fn texts(client: &Client, sql: &str) -> Result<Vec<String>> {
    Ok(client.query(sql, &[]).await?.iter().map(|row| row.get(0)).collect())
}
