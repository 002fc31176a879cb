//! Reads the shards that this node lacks for its backup.
//!
//! This needs no snapshot: every later change is also in the local WAL, and takes precedence in a restore.

use anyhow::{Result, ensure};
use serde_json::Value;
use synapsedb_core::ids::NodeId;
use synapsedb_core::shard::ShardSet;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use super::link::Pool;
use super::protocol::Command;
use super::sources;
use crate::agent::ATTEMPT;
use crate::catch_up;

/// Takes entries of `shard_archive.sql`, each with the OID of its database.
pub(crate) type Output = mpsc::Sender<(u32, String)>;

/// Changes if the name of a table or a column comes to denote another one.
const NAMES: &str =
    "select array(select concat(relation, relation::oid, synapsedb.stored_columns(relation))
    from synapsedb.placement order by 1)";

/// Exports all tables of one database. The node must be archiving its WAL.
pub(super) async fn run(pool: &Pool, output: &Output) -> Result<()> {
    let agent = &pool.agent;
    agent.replication.invalidate_tables();
    let (client, epoch) = (agent.replication.shared_sql().await?, agent.state().epoch);
    let names: Vec<String> = client.query_one(NAMES, &[]).await?.get(0);
    if names.is_empty() {
        return Ok(());
    }
    let mut writers: Option<Vec<String>> = None;
    while writers.as_ref().is_none_or(|writers| !writers.is_empty()) {
        writers = client
            .query_one(include_str!("../sql/unarchived_writers.sql"), &[&writers])
            .await?
            .get(0);
        sleep(ATTEMPT / 10).await;
    }
    for row in client.query(include_str!("../sql/missing_shards.sql"), &[]).await? {
        let (database, missing, branch) =
            (row.get(0), row.get::<_, i64>(1), serde_json::from_str::<Value>(row.get(2))?);
        let mut reset = branch["export"]["entry"].clone();
        reset["reset"] = missing.into();
        output.send((database, reset.to_string())).await?;
        for part in sources::choose(agent, ShardSet(missing.cast_unsigned()), |_| false).await? {
            export(pool, part, branch.clone(), database, output).await?;
        }
    }
    // Everything that was read must be in the local WAL, and must not be an orphan.
    timeout(60 * ATTEMPT, catch_up::with_owners(agent)).await??;
    ensure!(
        agent.state().epoch == epoch,
        "the primary or a shard owner has changed; start the backup again"
    );
    ensure!(
        client.query_one(NAMES, &[]).await?.get::<_, Vec<String>>(0) == names,
        "a partially stored table was altered; start the backup again"
    );
    Ok(())
}

async fn export(
    pool: &Pool,
    (node, shards): (NodeId, ShardSet),
    mut branch: Value,
    database: u32,
    output: &Output,
) -> Result<()> {
    let mut link = pool.take(node, &pool.agent.server.user).await?;
    while branch["export"]["after"] != "" {
        link.send(&Command::Run(branch.to_string(), shards)).await?;
        let mut after = None;
        while let Some(rows) = link.next_rows().await? {
            for row in rows {
                match after {
                    None => after = Some(row),
                    Some(_) => output.send((database, row)).await?,
                }
            }
        }
        branch["export"]["after"] = after.into();
    }
    Ok(())
}
