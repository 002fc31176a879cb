//! Finds everything that prevents an import, before anything is changed.

use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use synapsedb_pg::client::Client;
use synapsedb_pg::conn::Connection;
use tokio_postgres::error::SqlState;

use crate::agent::{Agent, Context};
use crate::tables::{self, Table, enumerate, texts};

/// Returns the extensions that are available on the called node.
const EXTENSIONS: &str = "import.extensions";

pub(super) fn serve(agent: &Arc<Agent>) {
    agent.serve(EXTENSIONS, async |context, ()| extensions(&context).await);
}

pub(super) async fn run(context: &Context, may_replace: bool) -> Result<String> {
    let (remote, local) = (context.remote().await?, context.local().await?);
    context.agent.postgres.binaries().context("the agent needs pg_dump")?;
    context.refuse_cluster(&remote).await?;
    let tables = tables::list(&remote).await?;
    let names: Vec<_> = tables.iter().map(|table| &table.name).collect();
    let sql = "select current_setting('server_version_num')::integer / 10000, datcollate::text
        from pg_database where datname = current_database()";
    let row = local.query_one(sql, &[]).await?;
    let (version, collation, extensions) =
        (row.get::<_, i32>(0), row.get::<_, &str>(1), common_extensions(context).await?);
    let (mut errors, mut warnings) = (Vec::new(), Vec::new());
    for row in remote
        .query(include_str!("checks.sql"), &[&version, &extensions, &collation, &names])
        .await?
    {
        let finding =
            format!("{}: {}.", row.get::<_, &str>(1), enumerate(&row.get::<_, Vec<String>>(2)));
        if row.get(0) {
            errors.push(finding)
        } else {
            warnings.push(format!("\nWarning: {finding}"))
        }
    }
    match Connection::connect(&context.remote, true).await {
        Ok(connection) => connection.close().await,
        Err(error) => {
            errors.push(format!("The role needs REPLICATION and a free WAL sender: {error}."))
        }
    }
    errors.extend(clashes(&remote, &local, &names, may_replace).await?);
    ensure!(errors.is_empty(), "cannot import the database:\n- {}", errors.join("\n- "));
    warnings.extend(incomparable(&remote, &tables).await?);
    let size = tables.iter().map(|table| table.bytes).sum::<u64>().div_ceil(1 << 20);
    Ok(format!("The checks have passed: {} tables, {size} MiB.{}", tables.len(), warnings.concat()))
}

async fn clashes(
    remote: &Client,
    local: &Client,
    names: &[&String],
    may_replace: bool,
) -> Result<Vec<String>> {
    let sql = "select array(select name from unnest($1::text[]) name where to_regclass(name) is not null)";
    let (existing, mut errors) =
        (local.query_one(sql, &[&names]).await?.get::<_, Vec<String>>(0), Vec::new());
    if !existing.is_empty() && !may_replace {
        errors.push(format!(
            "The cluster has these tables; use --database, or --clean: {}.",
            enumerate(&existing)
        ));
    }
    let sql = "select '' from pg_largeobject_metadata limit 1";
    if !may_replace && !texts(remote, sql).await?.is_empty() && !texts(local, sql).await?.is_empty()
    {
        errors.push(
            "Both databases have large objects, whose OIDs can clash; use --database, or --clean."
                .to_owned(),
        );
    }
    if !texts(local, "select '' from synapsedb.distribution").await?.is_empty() {
        errors.push("The cluster's database has distributed tables; use --database.".to_owned());
    }
    Ok(errors)
}

async fn extensions(context: &Context) -> Result<Vec<String>> {
    texts(&context.local().await?, "select name::text from pg_available_extensions").await
}

async fn common_extensions(context: &Context) -> Result<Vec<String>> {
    let mut common = extensions(context).await?;
    for node in context.agent.running() {
        // The node may have just stopped.
        if let Ok(available) = context.call(node, EXTENSIONS, &(), extensions(context)).await {
            common.retain(|name| available.contains(name));
        }
    }
    Ok(common)
}

/// Without a key, the subscription finds a row by comparing all of its columns.
async fn incomparable(remote: &Client, tables: &[Table]) -> Result<Option<String>> {
    let mut names = Vec::new();
    for Table { name, columns, .. } in tables.iter().filter(|table| table.key.is_none()) {
        let key = "select from pg_index where indrelid = $1::text::regclass and indisprimary and indimmediate";
        let compared = remote.prepare(&format!("select distinct {columns} from only {name}")).await;
        if compared.is_err_and(|error| error.code() == Some(&SqlState::UNDEFINED_FUNCTION))
            && remote.query(key, &[name]).await?.is_empty()
        {
            names.push(name.clone());
        }
    }
    Ok((!names.is_empty()).then(|| {
        format!(
            "\nWarning: An UPDATE or DELETE would stop the import, because these tables have no key, and a type \
             without equality such as json: {}.",
            enumerate(&names)
        )
    }))
}
