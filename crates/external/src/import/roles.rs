//! Creates the roles of the source that the cluster lacks. Existing roles keep their passwords and attributes.

use std::collections::BTreeSet;

use anyhow::Result;
use synapsedb_jobs::Assignment;

use super::{schema, script};
use crate::agent::Context;
use crate::tables::{enumerate, texts};

pub(super) async fn create(context: &Context, step: &Assignment) -> Result<String> {
    script::stored_text(context, "access", access(context)).await?;
    let statements = script::stored(context, "roles", generate(context)).await?;
    script::run(&context.unlogged().await?, step, "roles", &statements).await?;
    Ok(format!("Created {} roles.", statements.iter().filter(|it| it.tag == "CREATE ROLE").count()))
}

/// Returns a warning if the source's roles, or its database's settings or grants, have changed since they were copied.
pub(super) async fn describe_changes(context: &Context) -> Result<String> {
    let before = script::stored(context, "access", access(context)).await?;
    let now = script::parse(access(context).await?).await?;
    let mut changes = BTreeSet::new();
    for (one, other) in [(&now, &before), (&before, &now)] {
        let known: BTreeSet<_> = other.iter().map(|it| &it.text).collect();
        changes.extend(one.iter().filter(|it| !known.contains(&it.text)).map(|statement| {
            // The values of settings can be secrets.
            let summary = script::summary(statement);
            let ends =
                [" WITH ", " GRANTED BY ", " ="].into_iter().filter_map(|it| summary.find(it));
            summary[..ends.min().unwrap_or(summary.len())].trim_end_matches(" TO").to_owned()
        }));
    }
    if changes.is_empty() {
        return Ok(String::new());
    }
    Ok(format!(
        "Warning: These definitions have changed on the source during the import; repeat the changes in the cluster: \
         {}.\n",
        enumerate(&Vec::from_iter(changes))
    ))
}

/// The roles without their passwords, and the settings and grants of the database.
async fn access(context: &Context) -> Result<String> {
    let database = format!("--database={}", context.remote.database);
    let arguments = ["--roles-only", "--no-role-passwords", "--no-security-labels", &database];
    Ok(script::dump(context, "pg_dumpall", &arguments).await?
        + &schema::properties(context).await?)
}

pub(super) async fn generate(context: &Context) -> Result<String> {
    let database = format!("--database={}", context.remote.database);
    let mut arguments =
        vec!["--roles-only", "--quote-all-identifiers", "--no-security-labels", &database];
    if texts(&context.remote().await?, "show is_superuser").await? != ["on"] {
        arguments.push("--no-role-passwords");
    }
    let quoted = r#"select '"' || replace(rolname, '"', '""') || '" ' from pg_roles"#;
    let (existing, mut text) = (texts(&context.local().await?, quoted).await?, String::new());
    for statement in script::parse(script::dump(context, "pg_dumpall", &arguments).await?).await? {
        let sql = statement.text + " ";
        let subject = ["CREATE ROLE ", "ALTER ROLE ", "COMMENT ON ROLE "]
            .iter()
            .find_map(|verb| sql.strip_prefix(verb));
        // The grantor may lack the admin option here.
        let grant = sql.rsplit_once(" GRANTED BY \"").filter(|_| sql.starts_with("GRANT "));
        if !subject.is_some_and(|subject| existing.iter().any(|role| subject.starts_with(role))) {
            text.extend([grant.map_or(&*sql, |(grant, _)| grant), ";\n"]);
        }
    }
    Ok(text)
}
