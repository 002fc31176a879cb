//! Reads the shards that this node lacks for its backup, and for its WAL archive after a conversion.
//!
//! This needs no snapshot: every later change is also in the local WAL, and takes precedence in a restore.

use anyhow::{Result, ensure};
use serde_json::Value;
use synapsedb_cluster::runtime::tick;
use synapsedb_core::ids::NodeId;
use synapsedb_core::shard::ShardSet;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use super::link::Pool;
use super::protocol::Command;
use super::sources;
use crate::agent::{ATTEMPT, BACKOFF_MAX};
use crate::catch_up;

/// Takes entries of `shard_archive.sql`, each with the OID of its database.
pub(crate) type Output = mpsc::Sender<(u32, String)>;

/// Changes if the name of a table or a column comes to denote another one, or if a table is converted.
const NAMES: &str =
    "select array(select concat(relation, relation::oid, synapsedb.stored_columns(relation), format)
    from synapsedb.placement order by 1)";

/// Writes the rows of converted tables to the WAL. Never returns.
pub(super) async fn renew_archive(pool: &Pool) {
    let mut delay = ATTEMPT;
    loop {
        tick::rest(delay).await;
        if pool.agent.has_partial_tables() {
            let result = archive_converted(pool).await.inspect_err(|error| {
                tracing::info!("could not archive the shards of converted tables yet: {error:#}")
            });
            delay = result.map_or(BACKOFF_MAX.min(2 * delay), |()| ATTEMPT);
        }
    }
}

async fn archive_converted(pool: &Pool) -> Result<()> {
    // A server that is down is not worth a message.
    let Ok(client) = pool.agent.replication.shared_sql().await else { return Ok(()) };
    for row in client.query_again(include_str!("../sql/stale_archive.sql"), &[]).await? {
        let (stale, tables): (Vec<String>, Vec<u32>) = (row.get(0), row.get(1));
        let (output, mut entries) = mpsc::channel(1);
        let write = async {
            while let Some((_, entry)) = entries.recv().await {
                let sql = "select from pg_logical_emit_message(true, 'synapsedb.rows', $1::text)";
                client.query_again(sql, &[&entry]).await?;
            }
            anyhow::Ok(())
        };
        tokio::try_join!(async move { run(pool, Some(&tables), &output).await }, write)?;
        client.query_again(include_str!("../sql/renewed_archive.sql"), &[&stale]).await?;
    }
    Ok(())
}

/// Exports these tables of one database, or all. The node must be archiving its WAL.
pub(super) async fn run(pool: &Pool, tables: Option<&[u32]>, output: &Output) -> Result<()> {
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
    let mut resets = Vec::new();
    for row in client.query(include_str!("../sql/missing_shards.sql"), &[&tables]).await? {
        let (database, missing, branch) =
            (row.get(0), row.get::<_, i64>(1), serde_json::from_str::<Value>(row.get(2))?);
        let mut reset = branch["export"]["entry"].clone();
        reset["reset"] = missing.into();
        resets.push((database, reset.to_string()));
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
    for reset in resets {
        output.send(reset).await?;
    }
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
