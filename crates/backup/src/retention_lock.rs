//! Prevents a backup from being expired while a process on any host is reading it.

use std::time::Duration;

use anyhow::Result;
use tokio_util::task::AbortOnDropHandle;

use super::store::Store;

const HOLDS: &str = "holds";
const RENEWED_EVERY: Duration = Duration::from_secs(60);
/// A lock expires after this time without a renewal, because its reader is assumed to be gone.
const LASTS_SECONDS: i64 = 15 * 60;

/// Protects one backup, and everything that it depends on, from expiry.
pub struct RetentionLock {
    store: Store,
    name: String,
    renewing: AbortOnDropHandle<()>,
}

impl RetentionLock {
    /// Locks a backup and keeps renewing the lock. A caller with read-only access to the store continues without the
    /// lock.
    pub async fn acquire(store: &Store, id: &str) -> Self {
        let name = format!("{HOLDS}/{id}={}", uuid::Uuid::new_v4());
        let _ = store.put(&name, Vec::new()).await;
        let (place, object) = (store.clone(), name.clone());
        let renewing = tokio::spawn(async move {
            loop {
                tokio::time::sleep(RENEWED_EVERY).await;
                let _ = place.put(&object, Vec::new()).await;
            }
        });
        Self { store: store.clone(), name, renewing: AbortOnDropHandle::new(renewing) }
    }

    /// Releases the lock before it expires.
    pub async fn release(self) {
        drop(self.renewing);
        let _ = self.store.delete(&self.name).await;
    }
}

/// The locked backups. Expired locks are removed.
pub(super) async fn locked_backups(store: &Store) -> Result<Vec<String>> {
    let (now, mut locked_backups) = (time::OffsetDateTime::now_utc().unix_timestamp(), Vec::new());
    for (name, meta) in store.list(HOLDS).await? {
        match now - meta.last_modified.timestamp() < LASTS_SECONDS {
            true => locked_backups.extend(name.split(['/', '=']).nth(1).map(str::to_owned)),
            false => store.delete(&name).await?,
        }
    }
    Ok(locked_backups)
}
