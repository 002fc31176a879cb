//! The server settings that make commits wait for the publisher's status updates.

use anyhow::{Context as _, Result, bail};
use synapsedb_core::durability::Class;
use synapsedb_pg::client::Client;
use synapsedb_pg::quote;
use synapsedb_replica::this_node::ThisNode;

/// The `application_name` of the publisher's stream, which identifies it as the synchronous standby.
pub(crate) const STANDBY: &str = "synapsedb publisher";

/// The value of `synchronous_commit` that selects a class.
pub fn level(class: Class) -> &'static str {
    match class {
        Class::Local => "local",
        Class::Quorum => "on",
        Class::Applied => "remote_apply",
    }
}

/// Makes `class` the server's default, and makes its commits wait for the publisher if it `needs_standby`. Idempotent.
///
/// # Errors
/// The server reports an error, or has externally configured synchronous standbys, which are left unchanged.
pub(crate) async fn put_in_force(client: &Client, class: Class, needs_standby: bool) -> Result<()> {
    let row = client.query_one(include_str!("sql/durability_settings.sql"), &[]).await?;
    let (names, commit): (String, String) = (row.get(0), row.get(1));
    let ours = quote::ident(STANDBY);
    if !names.is_empty() && names != ours {
        bail!(
            "the server has synchronous_standby_names = '{names}', which the agent did not set; nothing was \
             changed. Run ALTER SYSTEM RESET synchronous_standby_names to enable durability classes"
        );
    }
    // `off` guarantees even less than `local`, and the server's operator may have set it.
    let fits = commit == level(class) || (class == Class::Local && commit == "off");
    let wanted = standby_names(needs_standby);
    if names == wanted && fits {
        return Ok(());
    }
    if !fits {
        set(client, "synchronous_commit", level(class)).await?;
    }
    set(client, "synchronous_standby_names", &wanted).await?;
    client.query("select pg_catalog.pg_reload_conf()", &[]).await?;
    tracing::info!(
        class = super::name(class),
        is_only_member = !needs_standby,
        "commits on this server now wait according to their durability class"
    );
    Ok(())
}

/// The value of `synchronous_standby_names`.
pub(super) fn standby_names(needs_standby: bool) -> String {
    if needs_standby { quote::ident(STANDBY) } else { String::new() }
}

async fn set(client: &Client, name: &str, value: &str) -> Result<()> {
    let sql = format!("alter system set {name} = {}", quote::literal(value));
    client.batch_execute(&sql).await.with_context(|| format!("could not set {name} = {value}"))
}

/// Disables commit waits while the slot does not exist. Creating the slot waits for all transactions to end, and they
/// would wait for its stream.
///
/// # Errors
/// The server reports an error.
pub(crate) async fn suspend_without_slot(node: &ThisNode, slot: &str) -> Result<()> {
    let client = node.shared_sql().await?;
    let row = client.query_one(include_str!("sql/durability_slot.sql"), &[&slot]).await?;
    let (there, names): (bool, String) = (row.get(0), row.get(1));
    if there || names != quote::ident(STANDBY) {
        return Ok(());
    }
    client.batch_execute("alter system reset synchronous_standby_names").await?;
    client.query("select pg_catalog.pg_reload_conf()", &[]).await?;
    tracing::warn!("commits do not wait for other nodes until the replication slot exists");
    Ok(())
}

/// Disables commit waits because the server has left the cluster. Externally configured settings are kept.
///
/// # Errors
/// The server reports an error.
pub async fn lift(client: &Client) -> Result<()> {
    let row = client.query_one(include_str!("sql/durability_settings.sql"), &[]).await?;
    if row.get::<_, &str>(0) != quote::ident(STANDBY) {
        return Ok(());
    }
    for name in ["synchronous_standby_names", "synchronous_commit"] {
        client
            .batch_execute(&format!("alter system reset {name}"))
            .await
            .with_context(|| format!("could not reset {name}"))?;
    }
    client.query("select pg_catalog.pg_reload_conf()", &[]).await?;
    Ok(())
}
