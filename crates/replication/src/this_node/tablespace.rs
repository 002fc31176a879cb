//! Tablespaces, which PostgreSQL makes in no transaction and no function.

use synapsedb_pg::client::Client;
use synapsedb_pg::quote;

/// Makes or drops a tablespace. Where its folder cannot be used, its tables are kept in the data directory.
pub(crate) async fn run(client: &Client, name: &str, statement: &str) -> Result<(), String> {
    let text = |error: tokio_postgres::Error| {
        error.as_db_error().map_or_else(|| error.to_string(), |told| told.message().to_owned())
    };
    client.batch_execute("set allow_in_place_tablespaces = on").await.map_err(text)?;
    if let Err(error) = client.batch_execute(statement).await {
        if !statement.starts_with("create") {
            return Err(text(error));
        }
        tracing::warn!(
            "tablespace {name} is in the data directory on this node, since its folder cannot be used: {}",
            text(error)
        );
        let create = format!("create tablespace {} location ''", quote::ident(name));
        client.batch_execute(&create).await.map_err(text)?;
    }
    let note = client.query("select synapsedb.note_tablespace($1)", &[&name]).await;
    note.map(|_| ()).map_err(text)
}
