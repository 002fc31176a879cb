//! Puts the contents of a newly adopted database into its stream as one transaction: `pg_dump`'s definitions, and the
//! rows. A node that is down receives them later like any other transaction.
//!
//! A definition can evaluate user code, so each statement runs as the owner of its object. Within the transaction,
//! all roles may create objects in all schemas.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use synapsedb_cluster::postgres;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::version::VersionVector;
use synapsedb_pg::client::Client;
use synapsedb_pg::quote;
use synapsedb_pg::sql::script;
use synapsedb_pg::sql::script::{Kind, ScriptStatement};
use tokio::time::timeout;

use super::instances::Manager;
use crate::lifecycle::catalog::ServerDatabase;

/// Writers wait during a dump, and one of them could hold a lock that the dump needs.
const DUMP_TIMEOUT: Duration = Duration::from_secs(600);
const PRE_DATA: &str = "--section=pre-data";
const POST_DATA: &str = "--section=post-data";

/// Copies the database. The stream starts with this transaction, because the spool skips all earlier commits.
pub(super) async fn publish(
    manager: &Manager,
    database: &ServerDatabase,
    client: &Client,
) -> Result<()> {
    client.batch_execute("begin; set local lock_timeout = '500ms'").await?;
    let start: Lsn = client
        .query_one("select synapsedb.begin_database_copy()", &[])
        .await?
        .get::<_, &str>(0)
        .parse()?;
    let is_empty: bool = client.query_one(include_str!("sql/is_empty.sql"), &[]).await?.get(0);
    let (before, after) = match manager.node().postgres.binaries() {
        Ok(binaries) if is_empty => {
            (dump(&binaries, database, &[PRE_DATA, POST_DATA]).await?, Vec::new())
        }
        Ok(binaries) => tokio::try_join!(
            dump(&binaries, database, &[PRE_DATA]),
            dump(&binaries, database, &[POST_DATA])
        )?,
        Err(_) if is_empty => (Vec::new(), Vec::new()),
        Err(error) => return Err(error.context("could not find pg_dump")),
    };
    let mut copy =
        SchemaCopy { client, role: None, settings: BTreeMap::new(), deferred: Vec::new() };
    if client.query_one("select to_regnamespace('public') is not null", &[]).await?.get(0) {
        copy.deferred.push(("REVOKE", "revoke create on schema public from public".to_owned()));
    }
    for statement in before {
        copy.statement(statement).await?;
    }
    client.batch_execute("select synapsedb.copy_database_rows()").await?;
    copy.role = None;
    for statement in after {
        copy.statement(statement).await?;
    }
    for (tag, text) in &copy.deferred {
        copy.send(tag, text, None, None).await?;
    }
    client.batch_execute("select synapsedb.end_database_copy()").await?;
    // The spool must not be ahead of the WAL after a crash.
    manager.node().shared_sql().await?.query(postgres::FLUSH_WAL, &[]).await?;
    let mut spool = manager.own_spool(database.id)?;
    spool.checkpoint(start, &VersionVector::new())?;
    spool.sync().await?;
    Ok(client.batch_execute("commit").await?)
}

struct SchemaCopy<'a> {
    client: &'a Client,
    /// The dump's current session user.
    role: Option<String>,
    settings: BTreeMap<String, String>,
    /// The statements that the agent runs last, with their tags.
    deferred: Vec<(&'static str, String)>,
}

impl SchemaCopy<'_> {
    async fn statement(&mut self, statement: ScriptStatement) -> Result<()> {
        let ScriptStatement { text, tag, kind, .. } = statement;
        let role = self.role.clone();
        match (&kind, tag) {
            (Kind::Setting(name), _) => match name.as_str() {
                "session_authorization" => {
                    self.role = text.find('\'').map(|start| unquote(&text[start..]))
                }
                "default_tablespace" | "default_table_access_method" => self.settings.extend(
                    text.split_once(" = ").map(|(_, value)| (name.clone(), unquote(value))),
                ),
                _ => {}
            },
            (Kind::Extension { name, .. }, _) => self.send(tag, &text, None, Some(name)).await?,
            (_, "CREATE SCHEMA") => {
                let (schema, owner) = (
                    &text["CREATE ".len()..],
                    role.map_or("current_user".to_owned(), |role| quote::ident(&role)),
                );
                self.send(tag, &format!("{text} authorization {owner}"), None, None).await?;
                self.send("GRANT", &format!("grant all on {schema} to public"), None, None).await?;
                self.deferred.push(("REVOKE", format!("revoke all on {schema} from public")));
            }
            (_, "GRANT" | "REVOKE") if text.contains(" ON SCHEMA ") => {
                self.deferred.push((tag, text))
            }
            // Adding a primary key would reset it.
            (_, "ALTER TABLE") if text.ends_with(" REPLICA IDENTITY FULL") => {
                self.deferred.push((tag, text))
            }
            // The rows of materialized views are copied.
            _ if tag.starts_with("REFRESH") => {}
            // Event triggers are replicated with the properties of the database.
            _ if tag.ends_with("EVENT TRIGGER") || text.starts_with("COMMENT ON EVENT TRIGGER") => {
            }
            (_, "ALTER SCHEMA" | "COMMENT") => self.send(tag, &text, None, None).await?,
            _ => self.send(tag, &text, role.as_deref(), None).await?,
        }
        Ok(())
    }

    async fn send(
        &self,
        tag: &str,
        text: &str,
        role: Option<&str>,
        extension: Option<&str>,
    ) -> Result<()> {
        let (sql, settings) = (
            "select synapsedb.copy_statement($1, $2, $3, $4, $5::text::jsonb)",
            serde_json::to_string(&self.settings)?,
        );
        self.client.query_again(sql, &[&tag, &text, &role, &extension, &settings]).await?;
        Ok(())
    }
}

/// The value of a literal or an identifier as `pg_dump` writes it.
fn unquote(text: &str) -> String {
    let within = |quote: &str| {
        Some(text.strip_prefix(quote)?.strip_suffix(quote)?.replace(&quote.repeat(2), quote))
    };
    within("'").or_else(|| within("\"")).unwrap_or_else(|| text.to_owned())
}

async fn dump(
    binaries: &postgres::Binaries,
    database: &ServerDatabase,
    sections: &[&str],
) -> Result<Vec<ScriptStatement>> {
    let mut command = database.config.command(&binaries.program("pg_dump"));
    command.args(["--encoding=UTF8", "--use-set-session-authorization"]);
    command.args(["--no-subscriptions", "--no-blobs"]).args(sections);
    let output = timeout(DUMP_TIMEOUT, command.output())
        .await
        .context("pg_dump timed out")?
        .context("could not run pg_dump")?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr).trim());
    let text = String::from_utf8(output.stdout)?;
    let parsed = tokio::task::spawn_blocking(move || script::read(&text)).await?;
    parsed.map_err(|error| anyhow!("could not parse the output of pg_dump: {}", error.message))
}
