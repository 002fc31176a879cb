//! Lets the other nodes create a database while its creator adopts it. If it has a replicated template, each node
//! copies its own template, and keeps that clone only if the digest of its contents equals the creator's. Otherwise the
//! node creates an empty database, and applies the [contents](super::contents) from the stream.

use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use synapsedb_core::database::DatabaseId;
use synapsedb_core::ids::NodeId;
use synapsedb_pg::client::Client;
use synapsedb_pg::quote;

use super::entry::{Announcement, ContentsSummary, Holder};
use super::instances::{Manager, WAIT_MAX};

const ANNOUNCE: &str = "databases.announce";
const ANNOUNCE_CLONE: &str = "databases.announce_clone";
const SUMMARY: &str = "databases.summary";

pub(super) fn serve(manager: &Arc<Manager>) {
    fn record(manager: &Manager, id: DatabaseId, announcement: Announcement) {
        manager.entry(id).state.lock().announced = Some(announcement);
        manager.wake.notify_one();
    }
    let peers = &manager.cluster.peers;
    peers.serve_json(
        ANNOUNCE,
        manager,
        async |manager, creator, (id, options): (DatabaseId, String)| {
            record(&manager, id, Announcement { creator, options, template: None });
            Ok(())
        },
    );
    peers.serve_json(
        ANNOUNCE_CLONE,
        manager,
        async |manager, creator, (id, options, template): (DatabaseId, String, DatabaseId)| {
            record(&manager, id, Announcement { creator, options, template: Some(template) });
            Ok(())
        },
    );
    peers.serve_json(SUMMARY, manager, async |manager, _, id: DatabaseId| {
        Ok(manager.entry(id).state.lock().summary.clone())
    });
}

/// The replicated database from which the session's database was copied, if the other nodes can clone it.
pub(super) async fn template_of(manager: &Manager, client: &Client) -> Result<Option<DatabaseId>> {
    let is_installed = "select to_regprocedure('synapsedb.can_be_cloned()') is not null";
    if !client.query_one(is_installed, &[]).await?.get::<_, bool>(0) {
        return Ok(None);
    }
    let sql = "select id from synapsedb.additional_database where synapsedb.can_be_cloned()";
    let template = client.query_opt(sql, &[]).await?.map(|row| DatabaseId(row.get(0)));
    Ok(template.filter(|id| manager.state().databases.existing.contains_key(id)))
}

/// Announces a new database to the other nodes.
/// A node that misses the announcement creates the database after its registration.
pub(super) fn announce(
    manager: &Manager,
    id: DatabaseId,
    options: &str,
    template: Option<DatabaseId>,
) {
    if manager.entry(id).state.lock().failure.is_some() {
        return;
    }
    let (service, request) = match template {
        Some(template) => (ANNOUNCE_CLONE, serde_json::json!([id, options, template])),
        None => (ANNOUNCE, serde_json::json!([id, options])),
    };
    for node in manager.running_peers() {
        let (peers, request) = (manager.cluster.peers.clone(), request.clone());
        tokio::spawn(async move { peers.call_json::<()>(node, service, &request, WAIT_MAX).await });
    }
}

/// Runs `statement`, the `CREATE DATABASE` of `id`, with the local template, without disturbing the template's clients.
pub(super) async fn copy(
    manager: &Manager,
    client: &Client,
    statement: &str,
    id: DatabaseId,
    template: DatabaseId,
) -> Result<()> {
    let (entry, survey) = (manager.entry(template), manager.last_survey());
    let found = survey.get(template).context("the template does not exist")?;
    let has_clients = client.query_one(include_str!("sql/has_clients.sql"), &[&found.oid]).await?;
    ensure!(!has_clients.get::<_, bool>(0), "the template is in use");
    entry.note_copy();
    manager.await_parked(&entry).await;
    let copied = async {
        manager.hold(&entry, Holder::NewClone(id), WAIT_MAX).await?;
        let sql = format!("{statement} template {}", quote::ident(found.name()));
        anyhow::Ok(client.batch_execute(&sql).await?)
    };
    let result = copied.await;
    entry.state.lock().release(&Holder::NewClone(id));
    result
}

/// Keeps a clone with this digest, or fails. The database must be registered, so that its contents are final.
pub(super) async fn accept(
    manager: &Manager,
    client: &Client,
    id: DatabaseId,
    creator: NodeId,
    digest: &str,
) -> Result<()> {
    let summary: Option<ContentsSummary> =
        manager.cluster.peers.call_json(creator, SUMMARY, &id, WAIT_MAX).await?;
    let (_, sequences) = summary
        .filter(|(expected, _)| expected == digest)
        .with_context(|| format!("the contents differ from those on node {creator}"))?;
    let sql = "select synapsedb.accept_clone($1, $2::text::jsonb)";
    client.query(sql, &[&i32::from(creator.get()), &sequences]).await?;
    Ok(())
}
