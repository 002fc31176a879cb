//! Decodes a transaction that the server cannot decode, directly from the WAL (decision 073).
//!
//! The result has the form of pgoutput's messages, so it is published like any other transaction. It lacks only the
//! rows that the server cannot print. They stay on this node, and are reported in its quarantine.

mod changes;
mod omissions;
mod row;
mod table;
mod transaction;

use anyhow::{Context as _, Result};
use bytes::Bytes;
use synapsedb_cluster::postgres::settings;
use synapsedb_core::lsn::Lsn;
use synapsedb_pg::client::{self, Client};
use synapsedb_pg::pgoutput::streamed::Commit;
use synapsedb_pg::replication::with_value_settings;
use synapsedb_replica::recent::RecentWrites;

use self::changes::ChangeDecoder;
use self::transaction::Transaction;
use super::staging::Staging;
use crate::durability::interrupted;

/// The context of an error after which neither the server nor the agent has decoded a transaction.
#[derive(Debug, thiserror::Error)]
#[error("could not decode a transaction directly from the WAL")]
pub(super) struct FallbackFailed;

/// A transaction that is ready to be replayed.
pub(super) struct DecodedTransaction {
    pub(super) commit: Commit,
    /// The transaction's position at its replication origin, and the origin's name.
    pub(super) origin: Option<(Lsn, String)>,
    pub(super) messages: Staging,
    /// The messages about endpoint ranges that precede its commit, with their positions.
    pub(super) range_messages: Vec<(Lsn, Bytes)>,
}

/// Decodes the database's first transaction that commits at or after `from`. The changes of a transaction up to
/// `spooled` are not needed.
///
/// # Errors
/// The WAL is invalid, or the server or the disk fails. Nothing is skipped then.
pub(super) async fn decode(
    recent: &RecentWrites,
    slot: &str,
    from: Lsn,
    spooled: Lsn,
) -> Result<DecodedTransaction> {
    let client = connect(recent).await?;
    let transaction = Transaction::find(&client, slot, from).await?;
    let (commit, mut messages) = (transaction.commit.header, Staging::default());
    if commit.commit_lsn > spooled {
        // The catalogs must show the tables and types that the transaction has created.
        interrupted::make_visible(&client, commit.xid, transaction.commit.is_prepared).await?;
        let decoder =
            ChangeDecoder::new(&client, &transaction, &mut messages, recent.spools.folder());
        let omissions = decoder.run().await?;
        if !omissions.is_empty() && !transaction.is_applied() {
            interrupted::withhold_confirmation(commit.xid);
            omissions.quarantine(&client, commit).await?;
        }
    }
    tracing::info!(xid = commit.xid, lsn = %commit.commit_lsn, "decoded a transaction directly from the WAL");
    let Transaction { origin, range_messages, .. } = transaction;
    Ok(DecodedTransaction { commit, origin, messages, range_messages })
}

async fn connect(recent: &RecentWrites) -> Result<Client> {
    let config = recent.node.postgres.local().named(interrupted::FALLBACK_SESSION);
    let session = [
        ("session_replication_role", "replica"),
        ("synchronous_commit", "local"),
        ("statement_timeout", "0"),
        ("lock_timeout", "0"),
    ];
    let client = client::connect(&settings::with(&with_value_settings(&config), &session)).await?;
    let created = client.batch_execute(include_str!("sql/functions.sql")).await;
    created.context("could not create temporary functions")?;
    Ok(client)
}
