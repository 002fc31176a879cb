//! Finds rows whose referenced row may have been deleted concurrently, once both writes are visible on this node, and
//! records the violations in the conflict log. A violation is logged only once, so a check can be repeated.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use synapsedb_cluster::postgres::as_owner::{self, OwnerStatement};
use synapsedb_cluster::runtime::tasks::Shutdown;
use synapsedb_pg::client::Client;
use synapsedb_pg::quote;
use synapsedb_replica::recent::RecentWrites;
use synapsedb_replica::recent::foreign_keys::ForeignKey;
use synapsedb_replica::recent::orphans::PendingOrphanCheck;
use synapsedb_replica::this_node::clock;

/// How long checks accumulate before they run together.
const GATHER: Duration = Duration::from_millis(100);

/// The delay before a failed check is retried.
const RETRY: Duration = Duration::from_secs(1);

/// The maximum number of violations that one check logs.
const ROWS_MAX: usize = 10_000;

/// Runs the checks until shutdown.
///
/// # Errors
/// None: a failed check is retried.
pub async fn run(recent: Arc<RecentWrites>, stop: Shutdown) -> Result<()> {
    let mut waiting: BTreeMap<Arc<ForeignKey>, PendingOrphanCheck> = BTreeMap::new();
    loop {
        tokio::select! {
            () = stop.cancelled() => return Ok(()),
            () = recent.orphans.asked.notified(), if waiting.is_empty() => {}
            () = tokio::time::sleep(GATHER), if !waiting.is_empty() => {}
        }
        tokio::select! {
            () = stop.cancelled() => return Ok(()),
            () = tokio::time::sleep(GATHER) => {}
        }
        recent.orphans.take_into(&mut waiting);
        let due: Vec<_> = waiting
            .iter()
            .filter(|(_, pending)| {
                recent.node.applied.shows(recent.node.identity.node, &pending.awaits)
            })
            .map(|(key, _)| key.clone())
            .collect();
        if due.is_empty() {
            continue;
        }
        let looked = tokio::select! {
            () = stop.cancelled() => return Ok(()),
            looked = look(&recent, &mut waiting, due) => looked,
        };
        if let Err(error) = looked {
            tracing::warn!("could not check for foreign key violations, retrying: {error:#}");
            tokio::select! {
                () = stop.cancelled() => return Ok(()),
                () = tokio::time::sleep(RETRY) => {}
            }
        }
    }
}

async fn look(
    recent: &RecentWrites,
    waiting: &mut BTreeMap<Arc<ForeignKey>, PendingOrphanCheck>,
    due: Vec<Arc<ForeignKey>>,
) -> Result<()> {
    let limit_ms = recent.node.config.row_timeout_ms.to_string();
    let settings = [("lock_timeout", "100ms"), ("statement_timeout", limit_ms.as_str())];
    let client = recent.node.sql_with("foreign keys", &settings).await?;
    for key in due {
        let Some(pending) = waiting.get(&key) else { continue };
        let own = pending.awaits.get(recent.node.identity.node);
        recent.own_commits.wait_visible(&recent.node, own).await?;
        match look_at(&client, recent, &key, pending).await {
            Ok(rows) => report(recent, &key, rows),
            Err(error)
                if error.code().is_some_and(|code| matches!(code.code(), "0A000" | "42501")) =>
            {
                tracing::warn!(
                    "could not check foreign key \"{}\" for rows whose parent was deleted concurrently: no single \
                     table owner may read both tables. No row was changed; check {}.{} by a query",
                    key.name,
                    key.child.0,
                    key.child.1
                );
            }
            // The table or a column is gone, and the foreign key with it.
            Err(error) if error.code().is_some_and(|code| code.code().starts_with("42")) => {
                tracing::debug!("foreign key {} no longer exists: {error}", key.name);
            }
            Err(error) => return Err(error.into()),
        }
        waiting.remove(&key);
    }
    Ok(())
}

fn report(recent: &RecentWrites, key: &ForeignKey, rows: usize) {
    if rows == 0 {
        return;
    }
    let table = format!("{}.{}", key.child.0, key.child.1);
    recent.node.metrics.conflicts("foreign_key", &table, rows as u64);
    let (parent_schema, parent) = &key.parent;
    tracing::warn!(
        %table,
        rows,
        "rows violate foreign key \"{}\" because the referenced rows of {parent_schema}.{parent} were deleted \
         concurrently: the referencing rows are kept on all nodes. See `synapsedb conflicts ls --type foreign_key`",
        key.name
    );
}

/// Logs the children that have lost their parent, and returns their number.
async fn look_at(
    client: &Client,
    recent: &RecentWrites,
    key: &ForeignKey,
    pending: &PendingOrphanCheck,
) -> Result<usize, tokio_postgres::Error> {
    let column = |at: usize| as_owner::array(pending.values.keys().map(|values| values.get(at)));
    let mut arrays: Vec<String> = (0..key.columns.len()).map(column).collect();
    let gone = || pending.values.values();
    arrays.extend([
        as_owner::array(gone().map(|gone| gone.map(|gone| gone.origin.to_string()))),
        as_owner::array(gone().map(|gone| gone.map(|gone| gone.lsn.to_string()))),
        as_owner::array(gone().map(|gone| gone.map(|gone| clock::rfc3339(gone.commit_time)))),
    ]);
    let parameters: Vec<_> = arrays.iter().map(|array| Some(array.as_str())).collect();
    let sql = sql(key, pending.all, recent.node.identity.node.get(), &parameters);
    Ok(client.query(&sql, &[]).await?.len())
}

/// The query that finds the children of some parents, or all children, that have no parent.
fn find(key: &ForeignKey, all: bool, parameters: &[Option<&str>]) -> String {
    let join = |parts: Vec<String>, between: &str| parts.join(between);
    let child = quote::qualified(&key.child.0, &key.child.1);
    let parent = quote::qualified(&key.parent.0, &key.parent.1);
    let width = key.columns.len();
    let children = if all {
        format!(
            "{child} as c cross join (select null::integer, null::text, null::text) as k (node, lsn, at)"
        )
    } else {
        let arrays = (1..=width).map(|n| format!("${n}::text[]"));
        let arrays = arrays.chain([
            format!("${}::integer[]", width + 1),
            format!("${}::text[]", width + 2),
            format!("${}::text[]", width + 3),
        ]);
        let names = (1..=width).map(|n| format!("v{n}"));
        let names = names.chain(["node", "lsn", "at"].map(str::to_owned));
        let found = key.columns.iter().map(|pair| pair.has_value.clone());
        format!(
            "unnest({}) as k ({}) join {child} as c on {}",
            join(arrays.collect(), ", "),
            join(names.collect(), ", "),
            join(found.collect(), " and ")
        )
    };
    let values = key
        .columns
        .iter()
        .map(|pair| format!("{}, c.{}", quote::literal(&pair.parent), quote::ident(&pair.child)));
    let referring = key.columns.iter().map(|pair| format!("c.{}", quote::ident(&pair.child)));
    let matches = key.columns.iter().map(|pair| pair.has_parent.clone());
    let parts = [
        ("parent_values", join(values.collect(), ", ")),
        ("children", children),
        ("referring", join(referring.collect(), ", ")),
        ("matches", join(matches.collect(), " and ")),
        ("parent", parent.clone()),
        ("limit", ROWS_MAX.to_string()),
    ];
    let parts = parts.each_ref().map(|(name, text)| (*name, text.as_str()));
    let sql = quote::fill(include_str!("sql/find_foreign_key_violations.sql"), &parts);
    let columns = ["jsonb", "timestamptz", "oid", "integer", "text", "text", "jsonb"];
    OwnerStatement::new(&child, &sql, parameters).also(&parent).rows(&columns)
}

/// The statement that logs the children which [`find`] returns.
fn sql(key: &ForeignKey, all: bool, here: u16, parameters: &[Option<&str>]) -> String {
    let child_key = key.child_key.iter().map(|name| quote::literal(name));
    let detail = format!(
        "foreign key \"{}\": the row of {}.{} to which it refers was deleted concurrently",
        key.name, key.parent.0, key.parent.1
    );
    let parts = [
        ("found", find(key, all, parameters)),
        ("here", here.to_string()),
        ("schema_name", quote::literal(&key.child.0)),
        ("table_name", quote::literal(&key.child.1)),
        ("child_key", child_key.collect::<Vec<_>>().join(", ")),
        ("detail", quote::literal(&detail)),
    ];
    let parts = parts.each_ref().map(|(name, text)| (*name, text.as_str()));
    quote::fill(include_str!("sql/log_foreign_key_violations.sql"), &parts)
}
