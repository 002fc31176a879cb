//! Puts the contents of a newly adopted database into its stream as one transaction: `pg_dump`'s definitions, and the
//! rows. A node that is down receives them later like any other transaction.
//!
//! A definition can evaluate user code, so each statement runs as the owner of its object. Within the transaction,
//! all roles may create objects in all schemas.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::Result;
use synapsedb_cluster::postgres;
use synapsedb_core::database::DatabaseId;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::version::VersionVector;
use synapsedb_pg::client::Client;
use synapsedb_pg::quote;
use synapsedb_pg::sql::script::{Kind, ScriptStatement};

use super::dump::{Definition, Definitions, ObjectAddress, dump};
use super::instances::Manager;
use crate::lifecycle::catalog::ServerDatabase;

/// How many statements one query puts into the stream.
const BATCH_STATEMENTS: usize = 200;
const PRE_DATA: &str = "--section=pre-data";
const POST_DATA: &str = "--section=post-data";

/// Copies the database. The stream starts with this transaction, because the spool skips all earlier commits.
pub(super) async fn publish(
    manager: &Manager,
    database: &ServerDatabase,
    client: &Client,
    template: Option<DatabaseId>,
) -> Result<()> {
    manager.entry(database.id).state.lock().summary = None;
    client.batch_execute("begin; set local lock_timeout = '500ms'").await?;
    let start: Lsn = client
        .query_one("select synapsedb.begin_database_copy()", &[])
        .await?
        .get::<_, &str>(0)
        .parse()?;
    let definitions = definitions(manager, database, client, template).await?;
    if template.is_some()
        && let Some(digest) = digest(client, &definitions).await?
    {
        let sequences = client.query_one("select synapsedb.sequence_states()::text", &[]).await?;
        manager.entry(database.id).state.lock().summary = Some((digest, sequences.get(0)));
    }
    let [before, after] = Arc::unwrap_or_clone(definitions);
    let mut copy = SchemaCopy::default();
    if client.query_one("select to_regnamespace('public') is not null", &[]).await?.get(0) {
        copy.deferred.push(("REVOKE", "revoke create on schema public from public".to_owned()));
    }
    for statement in before {
        copy.statement(statement);
    }
    copy.flush(client).await?;
    client.batch_execute("select synapsedb.copy_database_rows()").await?;
    copy.role = None;
    for statement in after {
        copy.statement(statement);
    }
    copy.flush(client).await?;
    client.batch_execute("select synapsedb.copy_view_rows()").await?;
    copy.object = None;
    for (tag, text) in std::mem::take(&mut copy.deferred) {
        copy.queue(tag, &text, None, None);
    }
    copy.flush(client).await?;
    client.batch_execute("select synapsedb.end_database_copy()").await?;
    // The spool must not be ahead of the WAL after a crash.
    manager.node().shared_sql().await?.query(postgres::FLUSH_WAL, &[]).await?;
    let mut spool = manager.own_spool(database.id)?;
    spool.checkpoint(start, &VersionVector::new())?;
    spool.sync().await?;
    Ok(client.batch_execute("commit").await?)
}

/// Dumps the definitions, unless an earlier copy of the template had the same catalogs.
pub(super) async fn definitions(
    manager: &Manager,
    database: &ServerDatabase,
    client: &Client,
    template: Option<DatabaseId>,
) -> Result<Arc<Definitions>> {
    const FINGERPRINT: &str = "select synapsedb.catalog_fingerprint()";
    let Some(template) = template.map(|id| manager.entry(id)) else {
        return dump_definitions(manager, database, client).await;
    };
    let fingerprint: String = client.query_one(FINGERPRINT, &[]).await?.get(0);
    let mut cache = template.definitions.lock().await;
    if let Some((_, definitions)) = cache.as_ref().filter(|(known, _)| *known == fingerprint) {
        return Ok(definitions.clone());
    }
    let definitions = dump_definitions(manager, database, client).await?;
    if client.query_one(FINGERPRINT, &[]).await?.get::<_, &str>(0) == fingerprint {
        *cache = Some((fingerprint, definitions.clone()));
    }
    Ok(definitions)
}

async fn dump_definitions(
    manager: &Manager,
    database: &ServerDatabase,
    client: &Client,
) -> Result<Arc<Definitions>> {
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
    Ok(Arc::new([before, after]))
}

/// Identifies the definitions and rows of a database, unless it has contents that a digest does not cover.
pub(super) async fn digest(client: &Client, definitions: &Definitions) -> Result<Option<String>> {
    let texts: Vec<_> = definitions.iter().flatten().map(|it| &*it.statement.text).collect();
    let sql = "select synapsedb.contents_digest($1)";
    Ok(client.query_one(sql, &[&texts.join(";\n")]).await?.get(0))
}

#[derive(Default)]
struct SchemaCopy {
    /// The arguments of the `copy_statement()` calls that have not been sent yet.
    queued: Vec<serde_json::Value>,
    /// The dump's current session user.
    role: Option<String>,
    /// The object that the current statement defines.
    object: Option<ObjectAddress>,
    settings: BTreeMap<String, String>,
    /// The statements that the agent runs last, with their tags.
    deferred: Vec<(&'static str, String)>,
}

impl SchemaCopy {
    fn statement(&mut self, definition: Definition) {
        let ScriptStatement { text, tag, kind, .. } = definition.statement;
        self.object = definition.object;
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
            (Kind::Extension { name, .. }, _) => self.queue(tag, &text, None, Some(name)),
            (_, "CREATE SCHEMA") => {
                let (schema, owner) = (
                    &text["CREATE ".len()..],
                    role.map_or("current_user".to_owned(), |role| quote::ident(&role)),
                );
                self.queue(tag, &format!("{text} authorization {owner}"), None, None);
                self.queue("GRANT", &format!("grant all on {schema} to public"), None, None);
                self.deferred.push(("REVOKE", format!("revoke all on {schema} from public")));
            }
            (_, "GRANT" | "REVOKE") if text.contains(" ON SCHEMA ") => {
                self.deferred.push((tag, text))
            }
            // Adding a primary key would reset the replica identity.
            (_, "ALTER TABLE") if text.ends_with(" REPLICA IDENTITY FULL") => {
                self.deferred.push((tag, text))
            }
            // The rows of materialized views are copied.
            _ if tag.starts_with("REFRESH") => {}
            // Event triggers are replicated with the properties of the database.
            _ if tag.ends_with("EVENT TRIGGER") || text.starts_with("COMMENT ON EVENT TRIGGER") => {
            }
            (_, "ALTER SCHEMA" | "COMMENT") => self.queue(tag, &text, None, None),
            _ => self.queue(tag, &text, role.as_deref(), None),
        }
    }

    fn queue(&mut self, tag: &str, text: &str, role: Option<&str>, extension: Option<&str>) {
        self.queued.push(serde_json::json!([
            tag,
            text,
            role,
            extension,
            self.settings,
            self.object
        ]));
    }

    async fn flush(&mut self, client: &Client) -> Result<()> {
        for batch in std::mem::take(&mut self.queued).chunks(BATCH_STATEMENTS) {
            let batch = serde_json::to_string(batch)?;
            client.query_again(include_str!("sql/copy_statements.sql"), &[&batch]).await?;
        }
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
