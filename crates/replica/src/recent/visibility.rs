//! Tracks which local commits are visible to local readers.
//!
//! PostgreSQL writes a commit record before it makes the rows visible. The gap is usually short, but is long when the
//! commit waits for a synchronous standby. A WAL reader, and therefore a peer, may learn of a commit before local
//! readers see it. A write of that peer that depends on the commit must not become visible on this node before the
//! commit does.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use parking_lot::Mutex;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::time::Timestamp;
use synapsedb_pg::client::Client;

use crate::queries;
use crate::this_node::ThisNode;

/// How many unchecked commits are tracked; earlier ones count as visible.
const RECENT_MAX: usize = 1 << 16;
/// How many commits one query checks.
const LOOK_MAX: usize = 4096;
/// How many commits [`OwnCommits::end_of`] can find.
const DECODED_MAX: usize = 1024;
/// The interval between checks of a commit that is not visible.
const PAUSE: Duration = Duration::from_millis(1);

/// The local commits that are not yet known to be visible, in WAL order.
#[derive(Default)]
pub struct OwnCommits {
    recent: Mutex<VecDeque<(Lsn, u32)>>,
    /// The ID, time and end of the last local commits, including those that published nothing.
    decoded: Mutex<VecDeque<(u32, Timestamp, Lsn)>>,
    /// The session for visibility checks. It is locked for one query at a time, never during a wait: the publisher uses
    /// it too, and a synchronous commit becomes visible only when the publisher has confirmed the commit.
    session: tokio::sync::Mutex<Option<Arc<Client>>>,
}

impl OwnCommits {
    /// Records a decoded local commit.
    pub fn committed(&self, lsn: Lsn, xid: u32) {
        let mut recent = self.recent.lock();
        if recent.len() >= RECENT_MAX {
            recent.pop_front();
        }
        recent.push_back((lsn, xid));
    }

    /// Records that the publisher has read a local commit, whether or not it was published.
    pub fn decoded(&self, xid: u32, time: Timestamp, end: Lsn) {
        let mut decoded = self.decoded.lock();
        decoded.truncate(DECODED_MAX - 1);
        decoded.push_front((xid, time, end));
    }

    /// Records the commit of a probe row.
    /// No reader needs the row, so [`Self::end_of`] finds the commit before it is decoded.
    pub fn note_probe(&self, xid: u32, time: Timestamp) {
        self.decoded(xid, time, Lsn::ZERO);
    }

    /// Where a recent commit ends in the WAL, if the publisher has read it. The time distinguishes reused IDs.
    pub fn end_of(&self, xid: u32, time: Timestamp) -> Option<Lsn> {
        self.decoded.lock().iter().find(|it| (it.0, it.1) == (xid, time)).map(|it| it.2)
    }

    /// Removes the leading commits that are visible in a snapshot.
    pub fn note_snapshot(&self, is_visible: impl Fn(u32) -> bool) {
        let mut recent = self.recent.lock();
        while recent.front().is_some_and(|(_, xid)| is_visible(*xid)) {
            recent.pop_front();
        }
    }

    /// Whether all commits of this node through `lsn` are known to be visible.
    pub fn are_visible(&self, lsn: Lsn) -> bool {
        self.recent.lock().front().is_none_or(|(first, _)| *first > lsn)
    }

    /// Waits until all commits of this node through `lsn` are visible.
    ///
    /// # Errors
    /// The server cannot be queried.
    pub async fn wait_visible(&self, node: &ThisNode, lsn: Lsn) -> Result<()> {
        while !self.are_visible(lsn) {
            self.look(node, lsn).await?;
            if !self.are_visible(lsn) {
                tokio::time::sleep(PAUSE).await;
            }
        }
        Ok(())
    }

    /// Whether all decoded local commits are visible.
    ///
    /// # Errors
    /// The server cannot be queried.
    pub async fn all_visible(&self, node: &ThisNode) -> Result<bool> {
        let Some((last, _)) = self.recent.lock().back().copied() else { return Ok(true) };
        loop {
            let before = self.recent.lock().len();
            self.look(node, last).await?;
            if self.are_visible(last) {
                return Ok(true);
            }
            if self.recent.lock().len() >= before {
                return Ok(false);
            }
        }
    }

    /// Removes the leading commits that have become visible, unless another caller has done so through `lsn`.
    async fn look(&self, node: &ThisNode, lsn: Lsn) -> Result<()> {
        let mut session = self.session.lock().await;
        if self.are_visible(lsn) {
            return Ok(());
        }
        let client = match &mut *session {
            Some(client) if !client.is_closed() => client,
            closed => closed.insert(node.snapshot_sql().await?),
        };
        let looked_at: Vec<(Lsn, u32)> =
            self.recent.lock().iter().take(LOOK_MAX).copied().collect();
        let ids: Vec<i64> = looked_at.iter().map(|(_, xid)| i64::from(*xid)).collect();
        let sql = queries::VISIBLE_COMMITS;
        let rows =
            client.query_again(sql, &[&ids]).await.context("could not query commit visibility")?;
        let visible = looked_at.iter().zip(&rows).take_while(|(_, row)| row.get::<_, bool>(0));
        let Some(((last, _), _)) = visible.last() else { return Ok(()) };
        let mut recent = self.recent.lock();
        while recent.front().is_some_and(|(lsn, _)| lsn <= last) {
            recent.pop_front();
        }
        Ok(())
    }
}
