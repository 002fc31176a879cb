//! Flushes the local WAL, because logical decoding reads only WAL that is on disk.

use anyhow::Result;
use synapsedb_core::lsn::Lsn;
use synapsedb_pg::client::Client;
use synapsedb_replica::this_node::ThisNode;

/// A session that flushes the WAL. It is opened on first use.
#[derive(Default)]
pub(super) struct WalFlusher(Option<Client>);

impl WalFlusher {
    /// Flushes the WAL, and returns the position up to which it is on disk.
    pub(super) async fn flush(&mut self, node: &ThisNode) -> Result<Lsn> {
        let client = match self.0.take().filter(|client| !client.is_closed()) {
            Some(client) => client,
            None => node.sql("apply, missing row").await?,
        };
        let client = self.0.insert(client);
        let flushed = client.query_one(synapsedb_cluster::postgres::FLUSH_WAL, &[]).await?;
        Ok(flushed.get::<_, String>(0).parse()?)
    }
}
