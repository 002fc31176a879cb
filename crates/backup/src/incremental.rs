//! Incremental backups, which rely on the WAL summaries of PostgreSQL 17 and later.

use anyhow::{Context as _, Result};
use bytes::Bytes;
use synapsedb_pg::{Config as PgConfig, client};

use super::context::BackupContext;
use super::parts;
use super::record::{self, BASE, Content, Record};
use super::store::Store;

/// The first version that supports incremental backups.
const SINCE_VERSION: u32 = 170_000;

/// The base backup and its manifest, if this node's next backup is to be incremental.
pub(super) async fn base(
    context: &BackupContext,
    store: &Store,
    local: &PgConfig,
) -> Result<Option<(Record, Bytes)>> {
    let version = context.postgres.health().borrow().version;
    if context.config.whole_every <= 1 || version < SINCE_VERSION {
        return Ok(None);
    }
    // WAL summaries start when they are enabled, so only the next backup can use them.
    let client = client::connect(local).await?;
    client.batch_execute("alter system set summarize_wal = on").await?;
    client.batch_execute("select pg_reload_conf()").await?;
    let life = (context.identity.node, context.identity.incarnation);
    let all = record::all(store).await?;
    let Some(last) = all.into_iter().find(|last| last.copy.source() == life) else {
        return Ok(None);
    };
    if record::needed_by(store, &last).await?.len() as u64 + 1 >= context.config.whole_every {
        return Ok(None);
    }
    check_keys(store, &last).await?;
    let manifest = last.copy.parts.iter().find(|part| part.content == Content::Manifest);
    let manifest = manifest.context("the previous backup has no manifest")?;
    let folder = store.below(BASE).below(&last.id);
    let manifest = parts::read(&folder, manifest, |from| {
        let mut bytes = Vec::new();
        from.read_to_end(&mut bytes)?;
        Ok(Bytes::from(bytes))
    });
    let manifest = manifest.await?;
    Ok(Some((last, manifest)))
}

/// Fails unless the store's keys decrypt a backup and all backups that it depends on.
pub(super) async fn check_keys(store: &Store, backup: &Record) -> Result<()> {
    for Record { id, copy, .. } in record::needed_by(store, backup).await?.iter().chain([backup]) {
        if let Some(manifest) = copy.parts.iter().find(|part| part.content == Content::Manifest) {
            parts::read(&store.below(BASE).below(id), manifest, |_| Ok(())).await?;
        }
    }
    Ok(())
}
