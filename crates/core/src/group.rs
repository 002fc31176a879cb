//! Decides which transactions of an origin are applied together, and finds the writer of a row applied in a group.
//!
//! A *group* is a series of consecutive transactions of one origin that a node applies as one local transaction.
//! Readers see all of it or none of it, and the resulting state is one that the origin also had. A row written by a
//! group carries the commit timestamp of the group's last transaction, its *stamp*, instead of that of its writer.
//! Groups are formed so that the stamp is still sufficient:
//!
//! * A stamp is never earlier than the writer's commit timestamp ([`Group::takes`]), and no transaction of the group
//!   commits after the last one. Therefore a transaction that has seen the stamp's transaction has seen the writer, and
//!   a row that is older by its stamp really is older.
//! * The writer is the last transaction, up to the stamp's, that wrote the row, and precedes the stamp's by at most
//!   [`MAX`] transactions. It can therefore be found in the origin's stream ([`History::stamped`]), and groups need not
//!   be recorded.

use crate::history::History;
use crate::ids::NodeId;
use crate::lsn::Lsn;
use crate::time::Timestamp;

/// The maximum number of transactions in a group, which is also how far back the writer of a row is searched for.
pub const MAX: usize = 64;

/// A group that is being collected. The default value means no group, and accepts no transaction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Group {
    transactions: usize,
    last_time: Timestamp,
}

impl Group {
    /// A group of one transaction.
    pub fn of(time: Timestamp) -> Self {
        Self { transactions: 1, last_time: time }
    }

    /// Adds the origin's next transaction and returns true, unless the group already has `max` transactions or the
    /// commit time is earlier than the last one. That can occur because PostgreSQL reads the clock before it writes the
    /// record.
    pub fn takes(&mut self, time: Timestamp, max: usize) -> bool {
        let has_room = (1..max.min(MAX)).contains(&self.transactions);
        let takes = has_room && time >= self.last_time;
        if takes {
            *self = Self { transactions: self.transactions + 1, last_time: time };
        }
        takes
    }
}

/// A range of consecutive transactions of an origin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Span {
    /// The exclusive lower bound.
    pub after: Lsn,
    /// The last transaction in the range.
    pub through: Lsn,
}

/// The transactions of an origin that include the writer of a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WriterCandidates {
    /// The writer is the last transaction in this span that wrote the row.
    pub span: Span,
    /// Whether no group can extend further back. If false, earlier transactions may have been pruned as stable.
    pub is_whole: bool,
}

impl WriterCandidates {
    /// The writer to assume if no retained transaction wrote the row. `first_kept` is the position before the first
    /// retained transaction.
    pub fn fallback_writer(&self, first_kept: Lsn) -> FallbackWriter {
        let is_kept = first_kept <= self.span.after && (self.is_whole || first_kept == Lsn::ZERO);
        if is_kept { FallbackWriter::OfTheStamp } else { FallbackWriter::Earlier }
    }
}

/// The writer to assume for a row that none of the retained transactions wrote.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FallbackWriter {
    /// An earlier transaction, which every node has seen.
    Earlier,
    /// The stamp's transaction, which wrote the row only locally: writes by triggers are not replicated.
    OfTheStamp,
}

impl History {
    /// All transactions of `origin` whose rows can carry this commit timestamp; `None` if none is retained.
    pub fn span_at(&self, origin: NodeId, stamp: Timestamp) -> Option<Span> {
        let commits = self.commits_of(origin)?;
        let positions = || commits.between(stamp, stamp).map(|(_, commit)| commit.lsn);
        let after = Lsn(positions().min()?.0.saturating_sub(1));
        let after = self.stamped(origin, stamp).map_or(after, |group| group.span.after.min(after));
        Some(Span { after, through: positions().max()? })
    }

    /// The transactions of `origin` that include the writer of a row with this stamp. `None` if the writer is the
    /// stamp's transaction, or if no commit with this timestamp is retained because every node has seen it.
    pub fn stamped(&self, origin: NodeId, stamp: Timestamp) -> Option<WriterCandidates> {
        let commits = self.commits_of(origin)?;
        let (last, _) = commits.between(stamp, stamp).rfind(|(_, commit)| !commit.alone)?;
        let before = commits.range(last.saturating_sub(MAX - 1)..last).rev();
        let first = last - before.take_while(|commit| !commit.alone).count();
        let after = Lsn(commits.get(first)?.lsn.0.saturating_sub(1));
        let span = Span { after, through: commits.get(last)?.lsn };
        Some(WriterCandidates { span, is_whole: first > 0 || last + 1 >= MAX })
    }
}

#[cfg(test)]
mod tests;
