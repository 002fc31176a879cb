//! The statements on this node's server: its prepared transactions, and its records of global commits.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use synapsedb_cluster::postgres::FLUSH_WAL;
use synapsedb_core::database::DatabaseId;
use synapsedb_core::two_phase::Gid;
use synapsedb_pg::client::{self, Client};
use synapsedb_pg::{Config, Result, quote};
use synapsedb_replica::this_node::{POLL_TIMEOUT, ThisNode};
use tokio::sync::Mutex;

/// This node's server.
pub(crate) struct Server {
    config: Config,
    node: Arc<ThisNode>,
    session: Mutex<Option<Arc<Client>>>,
}

/// A row of `pg_prepared_xacts`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Prepared {
    pub(crate) gid: String,
    pub(crate) owner: String,
    pub(crate) database: String,
    pub(crate) age_ms: u64,
    /// Whether the transaction is on its origin or is a vote. Any role can prepare another under a GID of that form.
    is_global: bool,
}

impl Prepared {
    /// The GID of a global transaction; `None` for a user's own prepared transaction.
    pub(crate) fn global(&self) -> Option<Gid> {
        self.gid.parse().ok().filter(|_| self.is_global)
    }
}

impl Server {
    pub(crate) fn new(node: Arc<ThisNode>) -> Self {
        Self {
            config: node.postgres.local().named("synapsedb transactions"),
            node,
            session: Mutex::default(),
        }
    }

    /// The prepared transactions of this database, oldest first. The main database lists users' own of all databases.
    pub(crate) async fn prepared(&self) -> Result<Vec<Prepared>> {
        let rows = self.session().await?.query_again(include_str!("sql/prepared.sql"), &[]).await?;
        let prepared = rows.iter().map(|row| Prepared {
            gid: row.get(0),
            owner: row.get(1),
            database: row.get(2),
            age_ms: row.get::<_, i64>(3).unsigned_abs(),
            is_global: row.get::<_, &str>(2) == self.config.database
                && Gid::of_prepared(
                    row.get(0),
                    self.node.identity.node,
                    row.get::<_, &str>(1) == self.config.user,
                )
                .is_some(),
        });
        let is_foreign = |one: &Prepared| {
            one.database != self.config.database
                && (!self.node.database().is_main()
                    || one.gid.parse().is_ok_and(|gid| !DatabaseId::of_gid(&gid).is_main()))
        };
        Ok(prepared.filter(|one| !is_foreign(one)).collect())
    }

    pub(crate) fn database_name(&self) -> &str {
        &self.config.database
    }

    /// For each transaction, whether this node has durably committed it.
    pub(crate) async fn committed(&self, gids: &[Gid]) -> Result<Vec<bool>> {
        let session = self.session().await?;
        let gids: Vec<String> = gids.iter().map(Gid::to_string).collect();
        let rows = session.query(include_str!("sql/committed.sql"), &[&gids]).await?;
        let committed: Vec<bool> = rows.iter().map(|row| row.get(0)).collect();
        // Apply workers commit asynchronously. A flush in the same session covers every commit that was visible.
        if committed.contains(&true) {
            session.query_again(FLUSH_WAL, &[]).await?;
        }
        Ok(committed)
    }

    /// The next `limit` records of commits, in the order of their text.
    pub(crate) async fn commit_records(&self, after: &str, limit: u16) -> Result<Vec<String>> {
        let (session, limit) = (self.session().await?, i64::from(limit));
        let rows = session.query(include_str!("sql/commit_records.sql"), &[&after, &limit]).await?;
        Ok(rows.iter().map(|row| row.get(0)).collect())
    }

    pub(crate) async fn delete_commit_records(&self, gids: &[String]) -> Result<()> {
        let session = self.session().await?;
        session.execute(include_str!("sql/delete_commit_records.sql"), &[&gids]).await?;
        Ok(())
    }

    /// Commits or rolls back a prepared transaction, which is possible only from its own database.
    pub(crate) async fn finish(&self, prepared: &Prepared, commit: bool) -> Result<()> {
        let mut config = self.config.clone();
        config.database.clone_from(&prepared.database);
        let action = if commit { "commit" } else { "rollback" };
        let gid = quote::literal(&prepared.gid);
        let sql = quote::fill(include_str!("sql/finish.sql"), &[("action", action), ("gid", &gid)]);
        let session = client::connect(&config).await?;
        Ok(session.batch_execute(&sql).await?)
    }

    async fn session(&self) -> Result<Arc<Client>> {
        let mut session = self.session.lock().await;
        if let Some(open) = session.as_ref().filter(|client| !client.is_closed()) {
            return Ok(open.clone());
        }
        let opened = self.node.monitor_sql("transactions", &[POLL_TIMEOUT]).await?;
        Ok(session.insert(opened).clone())
    }
}
