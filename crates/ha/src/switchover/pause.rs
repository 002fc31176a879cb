//! Pauses the write endpoints for a move of shards, as a switchover does for the primary.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use super::{ENDED_WITHIN, HELD_FOR, HoldRequest, LOOKED_EVERY, PATIENCE_MAX, Switchover};

/// How long the routers hold transactions if the primary fails during a move. Clients wait 10 seconds by default.
const MOVE_TIMEOUT_MS: u64 = 7_000;

/// Pauses the write endpoints of all agents.
#[derive(Clone)]
pub struct Handle(pub(super) Arc<Switchover>);

impl Handle {
    /// Runs `work` on the primary while no transaction depends on the shard map, and returns the length of the pause.
    /// `factor` lengthens the wait for such transactions, up to a limit.
    ///
    /// The pause only spares clients errors. It has a timeout, so `work` must be correct without it.
    ///
    /// # Errors
    /// Such a transaction stays open or an agent does not respond, and `work` has not run; or `work` fails.
    pub async fn while_paused(
        &self,
        factor: u32,
        work: impl Future<Output = Result<()>>,
    ) -> Result<Duration> {
        let (this, started) = (&self.0, Instant::now());
        let hold = HoldRequest {
            holder: rand::random(),
            primary: this.me,
            for_ms: MOVE_TIMEOUT_MS,
            looks: false,
            epoch: 0,
            shard_version: 0,
            moves_shards: false,
        };
        let result = async {
            // Short transactions finish first: one that is held in the second step keeps its locks.
            self.drain(hold, ENDED_WITHIN).await?;
            let timeout = ENDED_WITHIN * factor.min(PATIENCE_MAX);
            let open = self.drain(HoldRequest { moves_shards: true, ..hold }, timeout).await?;
            ensure!(
                open == 0,
                "transactions that write or lock rows are still open ({open}; see `show clients` in database \
                 synapsedb_admin). Try again when they have finished"
            );
            work.await
        }
        .await;
        let hold = HoldRequest { shard_version: this.raft.state().shards.version, ..hold };
        if result.is_ok() {
            // A node that coordinates a commit with the previous map would have to abort it.
            drop(this.hold(HoldRequest { looks: true, ..hold }).await);
        }
        this.let_go(hold, 0);
        result.map(|()| started.elapsed())
    }

    /// Starts a hold, and waits while the number of open transactions changes within `timeout`. Returns that number.
    async fn drain(&self, hold: HoldRequest, timeout: Duration) -> Result<u64> {
        let mut open = self.0.hold(hold).await?;
        let (started, mut progressed) = (Instant::now(), Instant::now());
        while open > 0 && progressed.elapsed() < timeout && started.elapsed() < 2 * HELD_FOR {
            tokio::time::sleep(LOOKED_EVERY).await;
            let now = self.0.hold(HoldRequest { looks: true, ..hold }).await?;
            if std::mem::replace(&mut open, now) != now {
                progressed = Instant::now();
            }
        }
        Ok(open)
    }
}
