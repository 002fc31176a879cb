//! Turns a physical copy of another node's server into a node: sets its identity, the origin of its existing rows, and
//! the position of each replication origin.
//!
//! Seeding runs on a server that no other client can reach, before the new node's agent starts.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use synapsedb_cluster::identity::Identity;
use synapsedb_cluster::postgres::prepared;
use synapsedb_core::guard::CommitFingerprint;
use synapsedb_core::ids::{Incarnation, NodeId};
use synapsedb_core::lsn::Lsn;
use synapsedb_core::time::Timestamp;
use synapsedb_core::version::VersionVector;
use synapsedb_pg::{Config as PgConfig, client, replication};
use synapsedb_replica::catalog_writes;
use synapsedb_replica::guard;
use synapsedb_replica::queries;
use synapsedb_replica::this_node::origin::{
    GLOBAL_ORIGIN, GLOBAL_ORIGINS, origin_name, parse_origin_in,
};
use synapsedb_spool::{self as spool, SpoolError, SpoolId};
use tokio_postgres::Row;

pub use super::catalog::ServerDatabase;
pub use synapsedb_replica::this_node::scope::{RESTORED, Recovering};

/// The number of attempts to copy a spool that is being written concurrently.
const COPIES_MAX: u32 = 5;

/// The node whose server was copied.
#[derive(Clone, Copy, Debug)]
pub struct SourceNode {
    /// The node.
    pub node: NodeId,
    /// The node's incarnation.
    pub incarnation: Incarnation,
}

/// Changes the copy's identity. Returns its applied position for every origin except the copied node.
///
/// The copy keeps its record of committed global transactions, which identifies the duplicates that it must skip.
///
/// # Errors
/// The server rejects a statement. The copy must then be discarded.
pub async fn adopt(
    database: &ServerDatabase,
    identity: &Identity,
    copied: SourceNode,
) -> Result<VersionVector> {
    let server = &database.config;
    let client = client::connect(&server.named("synapsedb seed")).await?;
    client
        .batch_execute("set session_replication_role = replica; set client_min_messages = warning")
        .await?;
    prepared::roll_back_all(server).await?;
    for (_, sql) in [synapsedb_replica::installed::SCHEMA, synapsedb_ddl::installed::UPKEEP] {
        client.batch_execute(sql).await.context("could not install schema synapsedb")?;
    }
    client.batch_execute(include_str!("sql/seed_databases.sql")).await?;
    client.batch_execute(include_str!("sql/seed_subscriptions.sql")).await?;
    if copied.node != identity.node {
        client.batch_execute(include_str!("sql/seed_disable_subscriptions.sql")).await?;
    }
    let source = i32::from(copied.node.get());
    client
        .query_one(include_str!("sql/seed_inherit.sql"), &[&source])
        .await
        .context("could not record the origin of the copied rows")?;
    // The new node uses the origin of global commits for its own writes. The existing rows move to a worker origin of
    // the copied node, by which every reader attributes them to that node.
    for (number, origin) in GLOBAL_ORIGINS.iter().enumerate() {
        let inherited =
            format!("{}_w{number}", origin_name(database.id, copied.node, copied.incarnation));
        client
            .execute(catalog_writes::RENAME_ORIGIN, &[&inherited, &database.id.qualify(origin)])
            .await
            .context("could not record the origin of the copied global transactions")?;
    }
    let (node, incarnation) = (i32::from(identity.node.get()), i64::from(identity.incarnation.0));
    let row = client
        .query_one(include_str!("sql/seed_node.sql"), &[&node, &incarnation])
        .await
        .context("could not record the node identity")?;
    let cluster: String = row.get(0);
    ensure!(
        cluster == identity.cluster_id.to_string(),
        "the copied server belongs to cluster {cluster}, but this node belongs to cluster {}",
        identity.cluster_id
    );
    let held = positions(database).await?;
    Ok(held.iter().filter(|(origin, _)| *origin != identity.node).collect())
}

/// Runs `work` so that its writes through `client` count as older than any transaction still to be applied.
///
/// # Errors
/// The server reports an error, or `work` fails.
pub async fn backdated(
    database: &ServerDatabase,
    client: &client::Client,
    work: impl Future<Output = Result<()>>,
) -> Result<()> {
    let setup = "select pg_replication_origin_session_setup($1),
        pg_replication_origin_xact_setup('0/0', '2001-01-01Z')";
    client.execute(setup, &[&database.id.qualify(GLOBAL_ORIGIN)]).await?;
    work.await?;
    Ok(client.batch_execute("select pg_replication_origin_session_reset()").await?)
}

/// The applied positions of a copied server.
///
/// # Errors
/// The server cannot be queried.
pub async fn positions(database: &ServerDatabase) -> Result<VersionVector> {
    let server = &database.config;
    let client = client::connect(&server.named("synapsedb seed")).await?;
    let mut held = VersionVector::new();
    for row in client.query(include_str!("sql/seed_positions.sql"), &[]).await? {
        if let Some((origin, _)) = parse_origin_in(database.id, row.get(0)) {
            held.advance(origin, row.get::<_, String>(1).parse()?);
        }
    }
    Ok(held)
}

/// The last value that a sequence returned in an earlier incarnation of the node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SequenceValue {
    schema: String,
    sequence: String,
    last_value: i64,
}

/// Reads the last sequence values of the ending incarnation from its server. Returns nothing if that server is an older
/// copy, which lacks the transaction `last` that all other nodes have received.
///
/// # Errors
/// The server cannot be queried.
pub async fn given(
    server: &PgConfig,
    last: CommitFingerprint,
) -> Result<Option<Vec<SequenceValue>>> {
    let Some((_, xid)) = last.content else { return Ok(None) };
    let client = client::connect(&server.named("synapsedb seed")).await?;
    // A prepared transaction on the old server never releases its locks.
    client.batch_execute("set lock_timeout = '1s'").await?;
    let met = client.query_one(include_str!("sql/commit_time.sql"), &[&xid.to_string()]).await?;
    let time = met.get::<_, Option<i64>>(0).map(Timestamp::from_unix_us);
    if !time.is_some_and(|time| last.is(last.commit_lsn, time, xid)) {
        return Ok(None);
    }
    let rows = client.query(include_str!("sql/seed_last_values.sql"), &[]).await?;
    let given = |row: &Row| SequenceValue {
        schema: row.get(0),
        sequence: row.get(1),
        last_value: row.get(2),
    };
    Ok(Some(rows.iter().map(given).collect()))
}

/// The last transaction of an incarnation in another node's spools; `None` if it has been trimmed. The directory
/// `scratch` must not exist, and is removed afterward.
pub fn last_received(
    spool_dir: &Path,
    scratch: &Path,
    life: SpoolId,
    limits: spool::Config,
) -> Option<CommitFingerprint> {
    let dir = spool_dir.join(format!("{}-{}", life.origin, life.incarnation));
    let copied = spool::copy(&dir, scratch, life, limits);
    let last = copied.and_then(|()| Ok(guard::last(&spool::open(scratch, life, limits)?.1)));
    let _ = std::fs::remove_dir_all(scratch);
    last.ok().flatten()
}

/// Moves the sequences into this node's ranges, above the values of the copied node and of this node's earlier
/// incarnation. If those are unknown, it skips a range that no incarnation exhausts. Returns the sequences that are too
/// short for that, and may therefore repeat values.
///
/// # Errors
/// The server reports an error.
pub async fn reseat_sequences(
    server: &PgConfig,
    given: Option<&[SequenceValue]>,
) -> Result<Vec<String>> {
    let client = client::connect(&server.named("synapsedb seed")).await?;
    client
        .batch_execute("set session_replication_role = replica; set client_min_messages = warning")
        .await?;
    client.batch_execute(include_str!("sql/seed_tables.sql")).await?;
    let known = given.is_some();
    let given = given.unwrap_or_default();
    let schemas: Vec<&str> = given.iter().map(|given| given.schema.as_str()).collect();
    let sequences: Vec<&str> = given.iter().map(|given| given.sequence.as_str()).collect();
    let values: Vec<i64> = given.iter().map(|given| given.last_value).collect();
    client
        .execute(
            include_str!("sql/seed_put_last_values.sql"),
            &[&known, &schemas, &sequences, &values],
        )
        .await?;
    client
        .batch_execute(include_str!("sql/seed_sequences.sql"))
        .await
        .context("could not assign sequence ranges to this node")?;
    let short = client.query(include_str!("sql/seed_short_sequences.sql"), &[]).await?;
    Ok(short.iter().map(|row| row.get(0)).collect())
}

/// The position at which a copy's recovery ended. It is known only until the server restarts.
///
/// # Errors
/// The server cannot be queried.
pub async fn replayed(server: &PgConfig) -> Result<Lsn> {
    let client = client::connect(&server.named("synapsedb seed")).await?;
    let row = client.query_one(include_str!("sql/seed_replayed.sql"), &[]).await?;
    let lsn: Option<String> = row.get(0);
    Ok(lsn.context("the copied server did not report its WAL replay position")?.parse()?)
}

/// The end of a server's WAL.
///
/// # Errors
/// The server cannot be queried.
pub async fn wal_end(server: &PgConfig) -> Result<Lsn> {
    let client = client::connect(&server.named("synapsedb seed")).await?;
    let row = client.query_one(queries::WAL_END, &[]).await?;
    Ok(row.get::<_, String>(0).parse()?)
}

/// Copies the source's spools to the new node, including those of former incarnations. A write in transit must conflict
/// with the same deletes and unique values on both nodes.
///
/// The server's copy must be complete, and the source must have spooled its commits, so that the spools cover the whole
/// copy. The source retains them from the start of the join.
///
/// # Errors
/// A spool is corrupt, or cannot be read or written.
pub fn copy_spools(
    from: &Path,
    to: &Path,
    identity: &Identity,
    limits: spool::Config,
) -> Result<()> {
    for (origin, incarnation, dir) in spool::list_incarnations(from)? {
        if origin == identity.node && incarnation >= identity.incarnation {
            continue;
        }
        let id = SpoolId { cluster: identity.cluster_id, origin, incarnation };
        let copy = to.join(format!("{origin}-{incarnation}"));
        let mut tries = 0;
        // The spool's writer may concurrently abort a transaction and write another in its place.
        while let Err(error) = spool::copy(&dir, &copy, id, limits) {
            tries += 1;
            if tries == COPIES_MAX || !matches!(error, SpoolError::Corrupt { .. }) {
                return Err(error)
                    .with_context(|| format!("could not copy spool {}", dir.display()));
            }
            std::fs::remove_dir_all(&copy)?;
        }
    }
    Ok(())
}

/// Adds to `holds` the positions that only the source's spool records: the source's last commit before `replayed`, the
/// end of the copy's recovery, and the positions of the `departed` nodes, whose replication origins may have been
/// dropped. Returns that last commit.
///
/// # Errors
/// That spool cannot be read, or ends too early.
pub fn hold_copied(
    spool_dir: &Path,
    identity: &Identity,
    copied: SourceNode,
    limits: spool::Config,
    replayed: Lsn,
    departed: &BTreeSet<NodeId>,
    holds: &mut VersionVector,
) -> Result<Lsn> {
    let (origin, incarnation) = (copied.node, copied.incarnation);
    let id = SpoolId { cluster: identity.cluster_id, origin, incarnation };
    let dir = spool_dir.join(format!("{origin}-{incarnation}"));
    let (writer, spool) = spool::open(&dir, id, limits)?;
    // A commit that starts exactly at the end of the replay is not in the copy. The position must be that of a
    // transaction, because peers request the transaction at the reported position.
    let through = spool
        .commit_before(replayed)
        .with_context(|| format!("could not read spool {}", dir.display()))?;
    holds.advance(origin, through);
    // All members have applied all transactions of the departed nodes.
    // For other nodes, the source may be ahead of the copy.
    for (node, lsn) in writer.tail().vector.iter().filter(|(node, _)| departed.contains(node)) {
        holds.advance(node, lsn);
    }
    Ok(through)
}

/// Creates the replication origin of the copied node, at the position from which its transactions are applied.
///
/// # Errors
/// The server reports an error.
pub async fn begin_origin(
    database: &ServerDatabase,
    copied: SourceNode,
    through: Lsn,
) -> Result<()> {
    let server = &database.config;
    let client = client::connect(&server.named("synapsedb seed")).await?;
    let name = origin_name(database.id, copied.node, copied.incarnation);
    client.query(queries::PUT_ORIGIN, &[&name]).await?;
    if through == Lsn::ZERO {
        // This incarnation has committed nothing.
        return Ok(());
    }
    client
        .query(include_str!("sql/seed_origin.sql"), &[&name, &through.to_string()])
        .await
        .with_context(|| format!("could not advance replication origin {name} to {through}"))?;
    Ok(())
}

/// Creates the new node's slot and its spool, which starts with the copy's applied positions.
///
/// # Errors
/// The server refuses the slot, or the spool cannot be written.
pub async fn begin_wal(
    database: &ServerDatabase,
    identity: &Identity,
    spool_dir: &Path,
    limits: spool::Config,
    holds: &VersionVector,
) -> Result<Lsn> {
    let server = &database.config;
    let slot = origin_name(database.id, identity.node, identity.incarnation);
    let start = replication::create_slot(server, &slot).await?;
    let mut writer = own_spool(identity, &database.spool_dir(spool_dir), limits)?;
    writer.checkpoint(start, holds)?;
    writer.sync().await?;
    Ok(start)
}

/// Opens the local spool of a node whose agent is not running.
pub(crate) fn own_spool(
    identity: &Identity,
    spool_dir: &Path,
    limits: spool::Config,
) -> Result<spool::Writer> {
    Ok(open_own_spool(identity, spool_dir, limits)?.0)
}

/// Like [`own_spool`], but also returns a handle for reading.
pub(super) fn open_own_spool(
    identity: &Identity,
    spool_dir: &Path,
    limits: spool::Config,
) -> Result<(spool::Writer, spool::Spool)> {
    let dir = spool_dir.join(format!("{}-{}", identity.node, identity.incarnation));
    let id = SpoolId {
        cluster: identity.cluster_id,
        origin: identity.node,
        incarnation: identity.incarnation,
    };
    Ok(spool::open(&dir, id, limits)?)
}
