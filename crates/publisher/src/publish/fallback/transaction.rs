//! Finds a transaction's commit record, which determines the WAL records that belong to the transaction.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use synapsedb_core::lsn::Lsn;
use synapsedb_pg::client::Client;
use synapsedb_pg::wal::{Commit, Content, Reader};
use synapsedb_replica::this_node::origin::is_internal;

use crate::publish::endpoint_ranges;

/// The information that is needed about a committed transaction before its changes are read.
pub(super) struct Transaction {
    pub(super) commit: Commit,
    /// A position before its first record.
    pub(super) start: Lsn,
    pub(super) origin: Option<(Lsn, String)>,
    pub(super) range_messages: Vec<(Lsn, Bytes)>,
    /// Where it last changed the definition of each relation, by OID.
    alterations: BTreeMap<u32, Lsn>,
}

impl Transaction {
    /// The first transaction of the slot's database that commits at or after `from`.
    pub(super) async fn find(client: &Client, slot: &str, from: Lsn) -> Result<Self> {
        let row = client.query_one(include_str!("sql/slot.sql"), &[&slot]).await?;
        // Every transaction would fail, and this decoder is too slow to replace the server's.
        ensure!(row.get::<_, bool>(2), "publication \"synapsedb\" does not exist");
        let (own_database, start): (u32, Lsn) = (row.get(0), row.try_get::<_, &str>(1)?.parse()?);
        let mut reader = Reader::open(client, start).await?;
        let mut invalidations: BTreeMap<u32, Vec<(u32, Lsn)>> = BTreeMap::new();
        let mut range_messages = Vec::new();
        let commit = loop {
            let record = reader.next_record().await?;
            let record = record.with_context(|| format!("no transaction commits after {from}"))?;
            let (lsn, is_unread) = (record.lsn, record.lsn >= from);
            match record.content {
                Content::Commit(commit) if is_unread && commit.database == own_database => {
                    break commit;
                }
                Content::Commit(commit) => {
                    commit.xids.iter().for_each(|xid| drop(invalidations.remove(xid)))
                }
                Content::Invalidations(relations) => {
                    invalidations
                        .entry(record.xid)
                        .or_default()
                        .extend(relations.iter().map(|oid| (*oid, lsn)));
                }
                Content::Message { database, is_transactional: false, prefix, content }
                    if is_unread
                        && database == own_database
                        && prefix == endpoint_ranges::PREFIX =>
                {
                    range_messages.push((record.end_lsn, content));
                }
                _ => {}
            }
        };
        let mut alterations: BTreeMap<u32, Lsn> = BTreeMap::new();
        for (oid, lsn) in commit.xids.iter().filter_map(|xid| invalidations.remove(xid)).flatten() {
            let last = alterations.entry(oid).or_default();
            *last = lsn.max(*last);
        }
        let origin = match commit.origin {
            Some((id, lsn)) => Some((lsn, origin_name(client, id).await?)),
            None => None,
        };
        Ok(Self { commit, start, origin, range_messages, alterations })
    }

    /// Whether an agent wrote the transaction on behalf of another node. Its rows are then not published.
    pub(super) fn is_applied(&self) -> bool {
        self.origin.as_ref().is_some_and(|(_, name)| is_internal(name))
    }

    /// Whether the transaction alters or drops a relation after a position.
    pub(super) fn alters_after(&self, relation: u32, lsn: Lsn) -> bool {
        self.alterations.get(&relation).is_some_and(|last| *last > lsn)
    }
}

async fn origin_name(client: &Client, id: u16) -> Result<String> {
    let sql = "select roname from pg_replication_origin where roident = $1";
    let row = client.query_opt(sql, &[&u32::from(id)]).await?;
    Ok(row.with_context(|| format!("replication origin {id} no longer exists"))?.get(0))
}
