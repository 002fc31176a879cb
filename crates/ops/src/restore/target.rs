//! Resolves a recovery target as the operator writes it: a backup, a restore point, a time or `latest`.

use anyhow::{Context as _, Result, bail, ensure};
use synapsedb_backup::record::{self, BASE, seconds};
use synapsedb_backup::store::Store;
use synapsedb_backup::{points, timestamps};
use time::OffsetDateTime;

use super::plan::{Plan, Target};

/// Plans a restore, and reads everything that it needs from the store.
///
/// # Errors
/// As [`select`] and [`Plan::check`].
pub async fn resolve(store: Store, text: &str) -> Result<Plan> {
    let plan = select(store, text).await?;
    plan.check().await.with_context(|| format!("backup {} cannot be restored", plan.record.id))?;
    Ok(plan)
}

/// Plans a restore without reading the base backup.
///
/// # Errors
/// The target is invalid, or the backups and the archive do not cover it.
pub async fn select(store: Store, text: &str) -> Result<Plan> {
    let text = text.trim();
    if text.eq_ignore_ascii_case("latest") {
        let record = record::pick(&store, None).await?;
        return Plan::new(store, record, Target::Latest).await;
    }
    if let Some(record) = record::find(&store, text).await? {
        return Plan::new(store, record, Target::Backup).await;
    }
    let now = OffsetDateTime::now_utc();
    let backups = record::all(&store).await?;
    if let Some(point) = points::find(&store, text).await? {
        let record = backups.into_iter().find(|backup| {
            backup.copy.source() == (point.node, point.incarnation)
                && backup.copy.point_lsn <= point.lsn
        });
        let record = record.with_context(|| {
            format!(
                "no backup from before restore point {text} remains; choose another recovery target"
            )
        })?;
        return Plan::new(store, record, Target::Point(point)).await;
    }
    let at = timestamps::parse(text, now).with_context(|| {
        format!(
            "invalid recovery target \"{text}\": not a backup or restore point in {} (see `synapsedb backup ls`), and \
             not a valid time",
            store.name()
        )
    })?;
    ensure!(
        at <= now,
        "the recovery target {} is in the future; a time without a time zone is UTC",
        seconds(at)
    );
    let record = backups.into_iter().find(|backup| backup.point_at <= at).with_context(|| {
        format!(
            "no backup in {} was completed before {}; `synapsedb backup ls` shows the recoverable time ranges",
            store.name(),
            seconds(at)
        )
    })?;
    Plan::new(store, record, Target::Time(at)).await
}

/// Finds the backups of one cluster, given a whole store or a cluster's directory in it. If the store holds several
/// clusters, `text` must name a backup or restore point of exactly one.
///
/// # Errors
/// No cluster matches, or several do.
pub async fn cluster_store(root: &Store, text: &str) -> Result<Store> {
    let mut folders = root.folders("").await?;
    if folders.iter().any(|name| name == BASE) {
        return Ok(root.clone());
    }
    folders.retain(|name| name.parse::<uuid::Uuid>().is_ok());
    let (text, mut clusters, mut matching, mut choices) =
        (text.trim(), Vec::new(), Vec::new(), String::new());
    for name in folders {
        let store = root.below(&name);
        let ids = store.folders(BASE).await?;
        let Some(newest) = ids.last() else { continue };
        choices += &format!(
            "\n  --from {}/{name} (newest backup: {newest})",
            root.name().trim_end_matches('/')
        );
        if ids.iter().any(|id| id == text) || points::find(&store, text).await?.is_some() {
            matching.push(store.clone());
        }
        clusters.push(store);
    }
    match (&matching[..], &clusters[..]) {
        ([only], _) | (_, [only]) => Ok(only.clone()),
        (_, []) => bail!("there is no backup in {}", root.name()),
        _ => bail!(
            "{} contains backups of {} clusters; specify one of:{choices}",
            root.name(),
            clusters.len()
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restore_can_run_as_a_task() {
        fn assert_send<F: Send>(_: impl FnOnce(Store) -> F) {}
        assert_send(|root| async move {
            let plan = resolve(cluster_store(&root, "").await?, "").await?;
            plan.fetch(None, std::path::Path::new(""), |_, _| {}).await
        });
    }
}
