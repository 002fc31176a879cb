//! The functions of pglogical, for both sides of a link. All of them are idempotent.

use anyhow::Result;
use synapsedb_pg::Config;
use synapsedb_pg::client::Client;

use crate::slots;
use crate::tables::texts;

/// The name of a table, and whether its updates and deletes are replicated.
pub(super) type LinkedTable = (String, bool);

pub(super) async fn missing_settings(client: &Client) -> Result<Vec<String>> {
    texts(client, include_str!("settings.sql")).await
}

async fn is_installed(client: &Client) -> Result<bool> {
    Ok(client
        .query_opt("select from pg_extension where extname = 'pglogical'", &[])
        .await?
        .is_some())
}

/// Creates the extension. An existing one keeps its privileges.
pub(super) async fn install(client: &Client) -> Result<()> {
    if !is_installed(client).await? {
        // TRUNCATE reads pglogical's catalogs as the current user. By default, only the schema protects the functions.
        let sql = "create extension pglogical; revoke execute on all functions in schema pglogical from public;
            grant usage on schema pglogical to public";
        client.batch_execute(sql).await?;
    }
    Ok(())
}

/// Makes the database a pglogical node unless it is one, and creates the link's replication sets.
pub(super) async fn publish(
    client: &Client,
    link: &str,
    node: (&str, &Config),
    tables: &[LinkedTable],
) -> Result<()> {
    let sql =
        "select pglogical.create_node($1, $2) where not exists (select from pglogical.local_node)";
    client.query(sql, &[&node.0, &node.1.conninfo()]).await?;
    for (set, has_key) in sets(link).iter().zip([true, false]) {
        let sql = "select pglogical.create_replication_set($1, true, $2, $2, true)
            where not exists (select from pglogical.replication_set where set_name = $1)";
        client.query(sql, &[set, &has_key]).await?;
        let sql = "select pglogical.replication_set_add_table($1, $2::text::regclass) where not exists (
            select from pglogical.replication_set join pglogical.replication_set_table using (set_id)
            where set_name = $1 and set_reloid = $2::text::regclass)";
        for (table, _) in tables.iter().filter(|table| table.1 == has_key) {
            client.query_again(sql, &[set, table]).await?;
        }
    }
    Ok(())
}

pub(super) async fn published(client: &Client, link: &str) -> Result<Vec<LinkedTable>> {
    let sql = "select set_reloid::text, replicate_update from pglogical.replication_set
        join pglogical.replication_set_table using (set_id) where starts_with(set_name, $1) order by 1";
    Ok(client.query(sql, &[&link]).await?.iter().map(|row| (row.get(0), row.get(1))).collect())
}

pub(super) async fn subscribe(
    client: &Client,
    link: &str,
    name: &str,
    provider: &str,
) -> Result<()> {
    // The binary format of a value can contain the OID of its type.
    let sql = "select pglogical.create_subscription($1, $2, $3, synchronize_structure => false,
            synchronize_data => false, forward_origins => '{}', force_text_transfer => true)
        where not exists (select from pglogical.subscription where sub_name = $1)";
    client.query(sql, &[&name, &provider, &&sets(link)[..]]).await?;
    Ok(())
}

pub(super) async fn subscriptions(client: &Client, link: &str) -> Result<Vec<String>> {
    let sql = format!(
        "select sub_name::text from pglogical.subscription where starts_with(sub_name, '{link}')"
    );
    texts(client, &sql).await
}

/// Whether all subscriptions of the link have started.
pub(super) async fn is_replicating(client: &Client, link: &str) -> Result<bool> {
    let sql = "select from pglogical.show_subscription_status()
        where starts_with(subscription_name, $1) and status <> 'replicating'";
    Ok(client.query(sql, &[&link]).await?.is_empty())
}

pub(super) async fn unsubscribe(client: &Client, name: &str) -> Result<()> {
    client.query("select pglogical.drop_subscription($1, true)", &[&name]).await?;
    Ok(())
}

/// Selects the slot of a subscription on its provider. The name ends in an abbreviation of the subscription's name.
pub(super) fn slot(subscription: &str) -> String {
    format!(
        "slot_name like 'pgl%' || substr(pglogical.pglogical_gen_slot_name('a', 'a', '{subscription}'), 8)"
    )
}

/// Drops the link's objects in this database, and the slot of the other side's subscription.
pub(super) async fn remove(client: &Client, link: &str, subscription: &str) -> Result<()> {
    if !is_installed(client).await? {
        return Ok(());
    }
    for name in subscriptions(client, link).await? {
        unsubscribe(client, &name).await?;
    }
    slots::drop(client, &slot(subscription)).await?;
    let sql = format!(
        "select pglogical.drop_replication_set(set_name) from pglogical.replication_set
        where starts_with(set_name, '{link}');
        select pglogical.drop_node(node_name) from pglogical.local_node join pglogical.node using (node_id)
        where starts_with(node_name, '{link}') and not exists (select from pglogical.subscription)"
    );
    Ok(client.batch_execute(&sql).await?)
}

fn sets(link: &str) -> [String; 2] {
    [link.to_owned(), format!("{link}_inserts")]
}
