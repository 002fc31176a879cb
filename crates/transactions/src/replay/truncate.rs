//! Repeats a `TRUNCATE` in a vote, unless it would remove a row that the transaction had not seen.

use anyhow::{Result, ensure};
use synapsedb_cluster::postgres::as_owner::OwnerStatement;
use synapsedb_pg::quote;
use synapsedb_replica::recent::RecentWrites;
use tokio_postgres::Row;

use super::refusal::Refusal;
use super::session::{Access, Session};
use super::staging::LargeValues;
use super::statement::StoredVersion;
use super::versions::VersionCheck;

/// The number of pages that one statement scans.
const PAGES_PER_STATEMENT: usize = 128;

/// Truncates the tables with these quoted names, and their partitions. As in an apply worker, sequences are not reset.
pub(super) async fn truncate(
    recent: &RecentWrites,
    session: &mut Session,
    versions: &mut VersionCheck,
    names: &[String],
) -> Result<()> {
    let Some(first) = names.first() else { return Ok(()) };
    let only: Vec<_> = names.iter().map(|name| format!("only {name}")).collect();
    session.query(&format!("lock table {} in access exclusive mode", only.join(", "))).await?;
    let sql = include_str!("sql/truncated_tables.sql");
    let list = table_list(&session.client.query_again(sql, &[&names]).await?);
    session.query(&format!("lock table {list} in access exclusive mode")).await?;
    // Partitions could be attached until now.
    let tables = session.client.query_again(sql, &[&names]).await?;
    ensure!(table_list(&tables) == list, Refusal::redefined(first));
    let has_seen_all = versions.has_seen_all(recent).await?;
    let mut statement = OwnerStatement::new(first, &format!("truncate {list}"), &[]);
    for row in tables {
        let table = quote::qualified(row.get(0), row.get(1));
        if !has_seen_all {
            let access = Access::new(row.get(0), &table);
            check_rows(recent, session, versions, access, row.get(3)).await?;
        }
        if table != *first {
            statement = statement.also(&table);
        }
    }
    session.query_as_owner(&statement.deferred().count()).await.map(drop)
}

/// The rows of `truncated_tables.sql` as a list for `LOCK` and `TRUNCATE`.
fn table_list(tables: &[Row]) -> String {
    let name = |row: &Row| {
        let only = if row.get(2) { "" } else { "only " };
        format!("{only}{}", quote::qualified(row.get(0), row.get(1)))
    };
    tables.iter().map(name).collect::<Vec<_>>().join(", ")
}

async fn check_rows(
    recent: &RecentWrites,
    session: &mut Session,
    versions: &mut VersionCheck,
    access: Access<'_>,
    pages: i64,
) -> Result<()> {
    let (version, none) = (StoredVersion::sql(access.table, "o.writer"), LargeValues::default());
    for first in (0..usize::try_from(pages)?).step_by(PAGES_PER_STATEMENT) {
        let (first, end) = (first.to_string(), (first + PAGES_PER_STATEMENT).to_string());
        let parts =
            [("table", access.table), ("version", &version), ("first", &first), ("end", &end)];
        let sql = quote::fill(include_str!("sql/page_versions.sql"), &parts);
        let mut rows = Vec::new();
        for row in session.query_table(access, &sql, &none, StoredVersion::WIDTH).await? {
            rows.push((StoredVersion::parse(&row, 0)?, None));
        }
        versions.check_versions(recent, access.table, None, &rows).await?;
    }
    Ok(())
}
