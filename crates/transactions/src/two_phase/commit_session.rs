//! A session that commits a prepared transaction with a given timestamp in one round trip.

use synapsedb_core::time::Timestamp;
use synapsedb_core::two_phase::Gid;
use synapsedb_pg::conn::Connection;
use synapsedb_pg::wire::frontend;
use synapsedb_pg::{Config, Result, quote};
use synapsedb_replica::global::server;
use synapsedb_replica::this_node::clock::sql_time;

/// The SQLSTATE of [`CommitSession::commit`] for a transaction that is not prepared.
pub(super) const NOT_PREPARED: &str = "22012";

/// The session's prepared statements. The transaction block ends the query's transaction, because COMMIT PREPARED
/// cannot share a transaction with it.
const STATEMENTS: [(&str, &str); 3] = [
    ("begin", "begin"),
    ("set_time", include_str!("sql/set_commit_time.sql")),
    ("commit", "commit"),
];

/// Finishes prepared transactions. After an error, the session must be dropped.
pub struct CommitSession(Connection);

impl CommitSession {
    /// Opens a session, which cannot commit until it holds a replication origin.
    pub async fn connect(config: &Config) -> Result<Self> {
        let mut connection = Connection::connect(config, false).await?;
        for (name, sql) in STATEMENTS {
            frontend::parse(connection.writer().buffer(), name, sql, &[])?;
        }
        connection.sync().await?;
        Ok(Self(connection))
    }

    /// Acquires a replication origin. Fails while another session holds the origin.
    pub async fn take_origin(&mut self, name: &str) -> Result<()> {
        let sql = format!(
            "select pg_catalog.pg_replication_origin_session_setup({})",
            quote::literal(name)
        );
        self.0.query(&sql).await.map(drop)
    }

    /// Commits the transaction. No Sync separates the statements, so the server skips the commit if it could not set
    /// the timestamp.
    pub async fn commit(&mut self, gid: &Gid, xid: u32, time: Timestamp) -> Result<()> {
        let (buffer, values) =
            (self.0.writer().buffer(), [gid.to_string(), xid.to_string(), sql_time(time)]);
        frontend::parse(buffer, "", &server::commit_statement(gid), &[])?;
        for (name, parameters) in
            [("begin", &[][..]), ("set_time", &values[..]), ("commit", &[]), ("", &[])]
        {
            frontend::bind(buffer, name, parameters.iter().map(|text| Some(text.as_bytes())))?;
            frontend::execute(buffer);
        }
        self.0.sync().await.map(drop)
    }

    /// Rolls back the transaction, if it is prepared.
    pub async fn roll_back(&mut self, gid: &Gid) -> Result<()> {
        match self.0.query(&server::rollback_statement(gid)).await {
            Err(error) if error.sqlstate() != Some("42704") => Err(error),
            _ => Ok(()),
        }
    }
}
