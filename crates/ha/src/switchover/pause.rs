//! Pauses the write endpoints for a move of shards, as a switchover does for the primary.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::{ENDED_WITHIN, HELD_FOR, HoldRequest, LOOKED_EVERY, PATIENCE_MAX, Switchover};

/// Pauses the write endpoints of all agents.
#[derive(Clone)]
pub struct Handle(pub(super) Arc<Switchover>);

impl Handle {
    /// Runs `work` on the primary while no transaction begins, and returns its result and the length of the pause.
    ///
    /// The pause only spares clients errors, and `work` must be correct without it: a transaction that stays open is
    /// not waited for, and the pause has a timeout.
    pub async fn while_paused<T>(&self, work: impl Future<Output = T>) -> (T, Duration) {
        let (this, started) = (&self.0, Instant::now());
        let for_ms = (HELD_FOR * PATIENCE_MAX).as_millis() as u64;
        let hold = HoldRequest {
            holder: rand::random(),
            primary: this.me,
            for_ms,
            looks: false,
            epoch: 0,
            shard_version: 0,
        };
        let (mut open, mut progressed) = (this.hold(hold).await.ok(), Instant::now());
        while open != Some(0)
            && progressed.elapsed() < ENDED_WITHIN
            && started.elapsed() < 2 * HELD_FOR
        {
            tokio::time::sleep(LOOKED_EVERY).await;
            let now = this.hold(HoldRequest { looks: true, ..hold }).await.ok();
            if std::mem::replace(&mut open, now) != now {
                progressed = Instant::now();
            }
        }
        let result = work.await;
        if open != Some(0) || started.elapsed() > HELD_FOR * PATIENCE_MAX {
            tracing::info!(
                "transactions stayed open during a move of shards, and may have to be retried"
            );
        }
        this.let_go(HoldRequest { shard_version: this.raft.state().shards.version, ..hold }, 0);
        (result, started.elapsed())
    }
}
