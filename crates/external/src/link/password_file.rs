//! Keeps a provider's password out of a connection string, which pglogical logs when it cannot connect.
//!
//! The server writes the file into its data directory, because the agent may run on another host.

use anyhow::Result;
use synapsedb_pg::client::Client;
use synapsedb_pg::{Config, quote};

/// Writes the provider's password file on the subscriber, and returns a connection string that is valid there.
pub(super) async fn store(subscriber: &Client, link: &str, provider: Config) -> Result<String> {
    let password =
        provider.password.as_deref().unwrap_or_default().replace('\\', "\\\\").replace(':', "\\:");
    // With these control characters, the line is neither quoted nor escaped.
    let sql = format!(
        "copy (select {})
        to program 'umask 077; cat >{link}.new && mv {link}.new {link}.pgpass && sync {link}.pgpass .'
        (format csv, delimiter e'\\x01', quote e'\\x02', encoding 'UTF8')",
        quote::literal(&format!("*:*:*:*:{password}"))
    );
    subscriber.batch_execute(&sql).await?;
    Ok(format!("{} passfile={link}.pgpass", Config { password: None, ..provider }.conninfo()))
}

pub(super) async fn remove(subscriber: &Client, link: &str) -> Result<()> {
    Ok(subscriber
        .batch_execute(&format!("copy (select where false) to program 'rm -f {link}.pgpass'"))
        .await?)
}
