//! Creates the roles of the source that the cluster lacks. Existing roles keep their passwords and attributes.

use anyhow::Result;
use synapsedb_jobs::Assignment;

use super::script;
use crate::agent::Context;
use crate::tables::texts;

pub(super) async fn create(context: &Context, step: &Assignment) -> Result<String> {
    let statements = script::stored(context, "roles", generate(context)).await?;
    script::run(&context.unlogged().await?, step, "roles", &statements).await?;
    Ok(format!("Created {} roles.", statements.iter().filter(|it| it.tag == "CREATE ROLE").count()))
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
