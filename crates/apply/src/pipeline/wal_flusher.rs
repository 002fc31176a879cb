//! Flushes the local WAL, because logical decoding reads only WAL that is on disk.

use std::time::Duration;

use anyhow::Result;
use synapsedb_pg::client::Client;
use synapsedb_replica::recent::RecentWrites;

/// A session that flushes the WAL. It is opened on first use.
#[derive(Default)]
pub(crate) struct WalFlusher(Option<Client>);

impl WalFlusher {
    /// Waits until all local commits so far have been decoded, so that the conflict history contains them.
    pub(crate) async fn await_decoded(&mut self, recent: &RecentWrites) -> Result<()> {
        let client = match self.0.take().filter(|client| !client.is_closed()) {
            Some(client) => client,
            None => recent.node.sql("apply, missing row").await?,
        };
        let client = self.0.insert(client);
        let flushed = client.query_one(synapsedb_cluster::postgres::FLUSH_WAL, &[]).await?;
        let limit = Duration::from_millis(recent.node.config.decode_wait_max_ms);
        recent.wait_decoded(flushed.get::<_, String>(0).parse()?, limit).await
    }
}
