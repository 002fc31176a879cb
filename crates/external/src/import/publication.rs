//! The publication on the source. PostgreSQL refuses updates of a published table without a usable replica identity.

use std::time::Duration;

use anyhow::{Result, ensure};
use synapsedb_pg::client::Client;
use tokio::time::sleep;

use crate::agent::Context;
use crate::tables::{self, Table, enumerate};

const GUARD_INTERVAL: Duration = Duration::from_secs(1);

/// Creates the publication, and adds each table. FOR ALL TABLES would make updates fail in a table that the application
/// creates without a key.
pub(super) async fn create(context: &Context, remote: &Client) -> Result<()> {
    let publication = &context.name;
    remote.batch_execute(&format!("create publication {publication}")).await?;
    for Table { name, .. } in tables::list(remote).await? {
        remote
            .batch_execute(&format!("begin; alter publication {publication} add table only {name}"))
            .await?;
        // The table may have changed since the checks. It is locked now.
        refuse(&unwritable(context, remote, Some(&name)).await?)?;
        remote.batch_execute("commit").await?;
    }
    Ok(())
}

/// Monitors the published tables, and fails when DDL has made one unwritable. The cleanup then drops the publication.
pub(super) async fn guard(context: &Context) -> Result<String> {
    loop {
        sleep(GUARD_INTERVAL).await;
        // An unreachable source must not interrupt an index build.
        let Ok(remote) = context.remote().await else { continue };
        while let Ok(names) = unwritable(context, &remote, None).await {
            refuse(&names)?;
            sleep(GUARD_INTERVAL).await;
        }
    }
}

async fn unwritable(
    context: &Context,
    remote: &Client,
    table: Option<&str>,
) -> Result<Vec<String>> {
    Ok(remote.query_one(include_str!("unwritable.sql"), &[&context.name, &table]).await?.get(0))
}

fn refuse(names: &[String]) -> Result<()> {
    ensure!(
        names.is_empty(),
        "the import was stopped because it would make updates fail on the source: these tables now have no replica \
         identity, or one with a generated column: {}",
        enumerate(names)
    );
    Ok(())
}
