//! Creates the source's schema in the cluster, and detects later changes of the source.

use std::collections::BTreeSet;

use anyhow::{Result, bail};
use synapsedb_jobs::Assignment;
use synapsedb_pg::client::Client;
use synapsedb_pg::sql::script::{Kind, ScriptStatement};

use super::script;
use crate::agent::Context;
use crate::tables;

const SECTIONS: [&str; 2] = ["pre-data", "post-data"];
const CLEAN: [&str; 3] = ["--schema-only", "--clean", "--if-exists"];
/// The drop commands for objects that `--clean` keeps, or drops together with a table.
const NOT_DROPPED: [&str; 5] =
    ["DROP EXTENSION", "DROP INDEX", "DROP POLICY", "DROP RULE", "DROP SCHEMA"];

pub(super) async fn create_tables(
    context: &Context,
    step: &Assignment,
    must_clean: bool,
) -> Result<String> {
    step.report(0, 0, "reading the schema");
    table_names(context).await?;
    let (definitions, _) =
        (section(context, SECTIONS[0]).await?, section(context, SECTIONS[1]).await?);
    if must_clean {
        let clean = script::stored(context, "clean", dump(context, &CLEAN)).await?;
        script::run(&context.local().await?, step, "clean", &drops(clean)).await?;
    }
    let mut statements = reuse_schemas(definitions);
    statements.extend(script::stored(context, "database", properties(context)).await?);
    script::run(&without_draining(context).await?, step, SECTIONS[0], &statements).await?;
    Ok("Created the schema.".to_owned())
}

/// The definitions that [`create_tables`] and [`create_indexes`] would run now. Stores nothing.
pub(super) async fn preview(context: &Context, must_clean: bool) -> Result<Vec<ScriptStatement>> {
    let mut statements = Vec::new();
    if must_clean {
        statements = drops(script::parse(dump(context, &CLEAN).await?).await?);
    }
    let text = dump(context, &["--schema-only"]).await? + &properties(context).await?;
    statements.extend(reuse_schemas(script::parse(text).await?).into_iter().filter(is_imported));
    Ok(statements)
}

/// The tables that the import creates.
pub(super) async fn table_names(context: &Context) -> Result<BTreeSet<String>> {
    let list = async {
        let tables = tables::list(&context.remote().await?).await?;
        Ok(serde_json::to_string(&Vec::from_iter(tables.iter().map(|table| &table.name)))?)
    };
    Ok(serde_json::from_str(&script::stored_text(context, "tables", list).await?)?)
}

pub(super) async fn create_indexes(context: &Context, step: &Assignment) -> Result<String> {
    let (client, statements) =
        (without_draining(context).await?, section(context, SECTIONS[1]).await?);
    script::run(&client, step, SECTIONS[1], &statements).await?;
    // Autovacuum would do this within minutes, and does it on the other nodes.
    for table in table_names(context).await? {
        client.batch_execute(&format!("analyze {table}")).await?;
    }
    Ok("Created the indexes, constraints and triggers.".to_owned())
}

/// Fails if the source's schema has changed, because logical replication does not carry DDL.
pub(super) async fn check_unchanged(context: &Context) -> Result<()> {
    for name in SECTIONS {
        let (before, now) = (
            section(context, name).await?,
            script::parse(dump(context, &["--section", name]).await?).await?,
        );
        for (one, other) in [(&now, &before), (&before, &now)] {
            let known: BTreeSet<_> = other.iter().map(|it| &it.text).collect();
            if let Some(changed) =
                one.iter().find(|it| is_imported(it) && !known.contains(&it.text))
            {
                bail!(
                    "the schema of the source has changed; its dump differs at \"{}\". Repeat the change at the \
                     write endpoint, and specify --ignore-schema-changes",
                    script::summary(changed)
                );
            }
        }
    }
    Ok(())
}

fn drops(mut dump: Vec<ScriptStatement>) -> Vec<ScriptStatement> {
    dump.retain(|it| {
        it.tag.starts_with("DROP ") && it.tag != "DROP TRIGGER" && !NOT_DROPPED.contains(&it.tag)
    });
    for statement in dump.iter_mut().filter(|it| it.tag != "DROP USER MAPPING") {
        statement.text.push_str(" CASCADE");
    }
    dump
}

fn reuse_schemas(mut dump: Vec<ScriptStatement>) -> Vec<ScriptStatement> {
    for statement in dump.iter_mut().filter(|it| it.tag == "CREATE SCHEMA") {
        statement.text = statement.text.replacen("SCHEMA", "SCHEMA IF NOT EXISTS", 1);
    }
    dump
}

/// The settings and grants of the database.
pub(super) async fn properties(context: &Context) -> Result<String> {
    let remote = context.remote().await?;
    Ok(remote.query_one(include_str!("database.sql"), &[&context.local.database]).await?.get(0))
}

/// Opens a local session whose DDL does not drain writes, because no other node writes to the imported tables.
async fn without_draining(context: &Context) -> Result<Client> {
    let client = context.local().await?;
    client.batch_execute("set synapsedb.ddl_drain = off").await?;
    Ok(client)
}

async fn section(context: &Context, name: &str) -> Result<Vec<ScriptStatement>> {
    let statements = script::stored(context, name, dump(context, &["--section", name])).await?;
    Ok(statements.into_iter().filter(is_imported).collect())
}

/// Whether a statement is imported. The configuration of pglogical and the fence of an import stay on their server.
fn is_imported(statement: &ScriptStatement) -> bool {
    let is_fence = statement.text.starts_with("CREATE TRIGGER synapsedb_import_")
        || statement.text.starts_with("ALTER TABLE ")
            && statement.text.contains(" ENABLE ALWAYS TRIGGER synapsedb_import_");
    !matches!(&statement.kind, Kind::Extension { name, .. } if name == "pglogical")
        && !statement.text.starts_with("COMMENT ON EXTENSION ")
        && !is_fence
}

async fn dump(context: &Context, selection: &[&str]) -> Result<String> {
    let common = [
        "--no-publications",
        "--no-subscriptions",
        "--no-tablespaces",
        "--no-blobs",
        "-N",
        "pglogical|synapsedb_import_*",
    ];
    script::dump(context, "pg_dump", &[&common, selection].concat()).await
}
