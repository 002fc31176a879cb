//! Reads from the spool what a single change does not contain: how its transaction was written.

use anyhow::Result;
use synapsedb_core::change::Change;
use synapsedb_core::lsn::Lsn;
use synapsedb_replica::global::copy;
use synapsedb_replica::terms::TermTracker;
use synapsedb_replica::writer_settings::WriterSettings;
use synapsedb_spool::Spool;

use super::replay::Replay;
use super::target::Target;
use crate::catalog::Catalog;
use crate::failure::ChangeResult;
use crate::pipeline::Pipeline;

/// The plan for a row change. A replay begins in the middle of its transaction and has only one attempt, so it
/// looks up the writer's settings and skips checks from the start.
pub(super) async fn plan_of_change(
    pipeline: &mut Pipeline<'_>,
    catalog: &mut Catalog,
    replay: Replay,
    change: &Change<'_>,
    raw: &[u8],
) -> ChangeResult<usize> {
    let relation = change.relation();
    let plan = catalog.plan(pipeline, relation).await?;
    let is_replay = replay.is_active();
    if is_replay
        && pipeline.plans[plan].expressions.uses_settings
        && let Some((_, spool)) = pipeline.recent.spools.get(replay.origin(pipeline.source))
        // The spool may have been pruned.
        && let Ok(Some(settings)) = settings_before(&spool, pipeline.input.current(), raw).await
    {
        pipeline.plans.adopt(settings);
    }
    if is_replay && pipeline.plans[plan].expressions.has_skippable_checks
        || pipeline.plans[plan].must_assign_identity(change)
    {
        catalog.skip_checks(&mut pipeline.plans, plan);
    }
    Ok(catalog.plan(pipeline, relation).await?)
}

/// Whether the open transaction is known to be neither an endpoint transaction nor a global one.
pub(super) async fn is_direct_write(target: &Target<'_>) -> bool {
    let Some((_, spool)) = target.recent.spools.get(target.incoming().origin) else { return false };
    let lsn = target.header.commit_lsn;
    let first = spool.reader_from(lsn);
    let first = first.and_then(|mut reader| reader.try_next()).ok().flatten();
    first.is_some_and(|frame| copy::gid_of(&frame).is_none())
        && matches!(TermTracker::is_from_endpoint(&spool, lsn).await, Ok(false))
}

/// The last settings that precede a change in the transaction at `lsn`.
async fn settings_before(spool: &Spool, lsn: Lsn, change: &[u8]) -> Result<Option<WriterSettings>> {
    let mut reader = spool.reader_from(lsn)?;
    let mut settings = None;
    while let Some(frame) = reader.try_next()? {
        if frame.commit_lsn().is_some_and(|first| first != lsn) {
            break;
        }
        for raw in frame.message_slices() {
            if raw == change {
                return Ok(settings);
            }
            settings = WriterSettings::decode(raw).or(settings);
        }
        tokio::task::consume_budget().await;
    }
    Ok(None)
}
