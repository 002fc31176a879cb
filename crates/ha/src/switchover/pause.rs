//! Pauses the write endpoints for a move of shards, as a switchover does for the primary.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use synapsedb_core::database::DatabaseId;
use tokio::sync::Mutex;

use super::{ENDED_WITHIN, HELD_FOR, HoldRequest, LOOKED_EVERY, PATIENCE_MAX, Switchover};

/// How long the routers hold transactions if the primary fails during a move. Clients wait 10 seconds by default.
const MOVE_TIMEOUT_MS: u64 = 7_000;

/// Pauses the write endpoints of all agents.
#[derive(Clone)]
pub struct Handle {
    switchover: Arc<Switchover>,
    /// Serializes the pauses of different databases, because a router supports only one pause at a time.
    turn: Arc<Mutex<()>>,
}

/// Ends a pause when it is dropped, because the components of a database can stop during a move.
struct Pause<'a> {
    switchover: &'a Switchover,
    hold: HoldRequest,
}

impl Pause<'_> {
    /// The request with the current version of the shard map.
    fn current(&self) -> HoldRequest {
        let state = self.switchover.raft.state();
        let shard_version = state.shards_in(self.hold.database).map_or(0, |map| map.version);
        HoldRequest { shard_version, ..self.hold }
    }
}

impl Drop for Pause<'_> {
    fn drop(&mut self) {
        self.switchover.let_go(self.current(), 0);
    }
}

impl Handle {
    pub(super) fn new(switchover: Arc<Switchover>) -> Self {
        Self { switchover, turn: Arc::default() }
    }

    /// Runs `work` on the primary while no transaction depends on the shard map, and returns the length of the pause.
    /// `factor` lengthens the wait for such transactions, up to a limit.
    ///
    /// The pause only protects clients from errors. It has a timeout, so `work` must be correct without the pause.
    ///
    /// # Errors
    /// Such a transaction stays open or an agent does not respond, and `work` has not run; or `work` fails.
    pub async fn while_paused(
        &self,
        database: DatabaseId,
        factor: u32,
        work: impl Future<Output = Result<()>>,
    ) -> Result<Duration> {
        let _turn = self.turn.lock().await;
        let (this, started) = (&self.switchover, Instant::now());
        let hold = HoldRequest {
            holder: rand::random(),
            primary: this.me,
            for_ms: MOVE_TIMEOUT_MS,
            looks: false,
            epoch: 0,
            shard_version: 0,
            database,
            moves_shards: false,
        };
        let pause = Pause { switchover: this, hold };
        // Short transactions finish first, because a transaction that is held in the second step keeps its locks.
        self.drain(hold, ENDED_WITHIN).await?;
        let timeout = ENDED_WITHIN * factor.min(PATIENCE_MAX);
        let open = self.drain(HoldRequest { moves_shards: true, ..hold }, timeout).await?;
        ensure!(
            open == 0,
            "transactions that write or lock rows are still open ({open}; see `show clients` in database \
             synapsedb_admin). Try again when they have finished"
        );
        work.await?;
        // A node that coordinates a commit with the previous map would have to abort it.
        drop(this.hold(HoldRequest { looks: true, ..pause.current() }).await);
        Ok(started.elapsed())
    }

    /// Starts a hold, and waits while the number of open transactions changes within `timeout`. Returns that number.
    async fn drain(&self, hold: HoldRequest, timeout: Duration) -> Result<u64> {
        let mut open = self.switchover.hold(hold).await?;
        let (started, mut progressed) = (Instant::now(), Instant::now());
        while open > 0 && progressed.elapsed() < timeout && started.elapsed() < 2 * HELD_FOR {
            tokio::time::sleep(LOOKED_EVERY).await;
            let now = self.switchover.hold(HoldRequest { looks: true, ..hold }).await?;
            if std::mem::replace(&mut open, now) != now {
                progressed = Instant::now();
            }
        }
        Ok(open)
    }
}
