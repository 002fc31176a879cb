//! Creates and drops tablespaces, which PostgreSQL does not allow inside a transaction block or a function.

use anyhow::{Result, anyhow};
use synapsedb_pg::client::Client;
use synapsedb_pg::quote;

/// Creates or drops a tablespace. If its location cannot be used, it is created in the data directory.
pub async fn run(client: &Client, name: &str, statement: &str) -> Result<()> {
    let text = |error: tokio_postgres::Error| {
        anyhow!(error.as_db_error().map_or_else(|| error.to_string(), |db| db.message().to_owned()))
    };
    client.batch_execute("set allow_in_place_tablespaces = on").await.map_err(text)?;
    if let Err(error) = client.batch_execute(statement).await {
        if !statement.starts_with("create") {
            return Err(text(error));
        }
        tracing::warn!(
            "could not use the location of tablespace {name}; creating it in the data directory on this node: {}",
            text(error)
        );
        let create = format!("create tablespace {} location ''", quote::ident(name));
        client.batch_execute(&create).await.map_err(text)?;
    }
    let note = client.query("select synapsedb.note_tablespace($1)", &[&name]).await;
    note.map(|_| ()).map_err(text)
}
