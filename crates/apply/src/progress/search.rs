//! Searches the recent commits for the last transaction of an origin that has committed on this server.

use std::collections::HashSet;

use anyhow::{Context as _, Error, Result, ensure};
use synapsedb_core::lsn::Lsn;
use synapsedb_core::progress::{Evidence, SearchPlan, VerifiedProgress};
use synapsedb_core::time::Timestamp;
use synapsedb_pg::Config;
use synapsedb_pg::client::Client;
use synapsedb_replica::recent::RecentWrites;
use synapsedb_spool::{Header, SpoolError};

use super::ties;
use crate::source::Source;

/// How many transaction IDs the first query covers. Each further query covers twice as many, up to the maximum.
const WINDOW_FIRST: i64 = 1_000;
const WINDOW_MAX: i64 = 256_000;

/// The origin whose progress is verified.
pub(super) struct Subject<'a> {
    pub(super) source: &'a Source,
    /// The name of its replication origin.
    pub(super) name: &'a str,
    /// The name of the local slot in the same database.
    pub(super) slot: &'a str,
    /// See [`Evidence::observed`].
    pub(super) observed: Lsn,
    pub(super) server: &'a Config,
    /// Absent for a suspended database.
    pub(super) recent: Option<&'a RecentWrites>,
}

/// The commits of an origin, which are read from the newest transaction ID backward as far as necessary.
struct Commits {
    plan: SearchPlan,
    /// The IDs from here on have been read.
    end: i64,
    window: i64,
    times_unix_us: HashSet<i64>,
    earliest_local: Option<Timestamp>,
    /// The last commit according to logical decoding, once a tie has required it.
    last_decoded: Option<Lsn>,
}

/// The last transaction, up to `reported`, that was committed here. No transaction of the origin may be in progress.
pub(super) async fn last_committed(
    client: &Client,
    subject: &Subject<'_>,
    reported: Lsn,
) -> Result<Lsn> {
    let (plan, end) = plan_search(client, subject).await?;
    let mut commits = Commits {
        plan,
        end,
        window: WINDOW_FIRST,
        times_unix_us: HashSet::new(),
        earliest_local: None,
        last_decoded: None,
    };
    let mut last = reported;
    while last > plan.committed
        && let Some((header, before)) = transaction_at(subject.source, last)?
        && !commits.contains(client, subject, &header).await?
    {
        last = before;
    }
    ensure!(
        last == reported || plan_search(client, subject).await?.0 == plan,
        "could not verify the progress of replication origin {}: the server froze transactions during the search",
        subject.name
    );
    Ok(last)
}

/// Returns the search plan, and the transaction ID at which the search starts.
async fn plan_search(client: &Client, subject: &Subject<'_>) -> Result<(SearchPlan, i64)> {
    let row =
        client.query_one(include_str!("sql/evidence.sql"), &[&subject.name, &subject.slot]).await?;
    let lsn = row.get::<_, Option<&str>>("lsn").map(str::parse::<Lsn>).transpose()?;
    let evidence = Evidence {
        verified: lsn.map(|lsn| VerifiedProgress {
            lsn,
            horizon: row.get("horizon"),
            has_timestamp: row.get("has_timestamp"),
        }),
        observed: subject.observed,
        is_decoded: row.get::<_, bool>("has_slot") && !subject.source.is_restored,
        oldest_xid: row.get("oldest_xid"),
    };
    Ok((evidence.plan(), row.get("next_xid")))
}

impl Commits {
    async fn contains(
        &mut self,
        client: &Client,
        subject: &Subject<'_>,
        header: &Header,
    ) -> Result<bool> {
        let (lsn, origin) = (header.commit_lsn, subject.name);
        while !self.times_unix_us.contains(&header.commit_time.unix_us()) {
            if self.plan.excludes(header.commit_time, self.end, self.earliest_local) {
                return Ok(false);
            }
            if self.end <= self.plan.first_xid {
                tracing::warn!(
                    "could not verify transaction {lsn} of replication origin {origin}, which counts as applied: \
                     the server lacks older commit timestamps. Run `synapsedb verify` to compare the nodes"
                );
                return Ok(true);
            }
            self.read_window(client, origin)
                .await
                .with_context(|| format!("could not search for commit {lsn} of origin {origin}"))?;
        }
        if lsn <= subject.observed || !ties::has_tie(&subject.source.spool, header)? {
            return Ok(true);
        }
        let last = self.decode(client, subject).await;
        Ok(lsn <= last.map_err(|error| report_unresolved_tie(subject, lsn, &error))?)
    }

    /// The origin's last applied position according to logical decoding. Decoding omits only transactions that changed
    /// nothing on this node, and those can be applied again.
    async fn decode(&mut self, client: &Client, subject: &Subject<'_>) -> Result<Lsn> {
        if let Some(last) = self.last_decoded {
            return Ok(last);
        }
        ensure!(!subject.source.is_restored, "a restored server cannot decode earlier commits");
        let unconfirmed =
            ties::last_unconfirmed(client, subject.server, subject.slot, subject.name).await?;
        // Must be read after the slot was copied, because the publisher continues to confirm commits.
        let confirmed =
            subject.recent.map_or(Lsn::ZERO, |recent| recent.last_decoded(subject.source.origin));
        Ok(*self.last_decoded.insert(unconfirmed.max(confirmed)))
    }

    async fn read_window(&mut self, client: &Client, origin: &str) -> Result<()> {
        let first = (self.end - self.window).max(self.plan.first_xid);
        let sql = include_str!("sql/commit_times.sql");
        let row = client.query_one(sql, &[&origin, &first, &self.end]).await?;
        self.times_unix_us.extend(row.get::<_, Vec<i64>>(0));
        let local = row.get::<_, Option<i64>>(1).map(Timestamp::from_unix_us);
        self.earliest_local = local.into_iter().chain(self.earliest_local).min();
        (self.end, self.window) = (first, (2 * self.window).min(WINDOW_MAX));
        Ok(())
    }
}

/// Reports that a transaction's commit time is not unique and its outcome is unknown. A guess would either lose the
/// transaction or apply it twice, so the verification fails and is retried.
fn report_unresolved_tie(subject: &Subject<'_>, lsn: Lsn, error: &Error) -> Error {
    let remedy = match subject.source.is_restored {
        true => "Repeat the restore",
        false => "Free a replication slot and fix any decoding error, or reseed the node",
    };
    let reason = format!(
        "could not determine whether transaction {lsn} of replication origin {} was applied, because its commit time \
         is not unique: {error:#}. Nothing is applied in this database until the check succeeds. {remedy}",
        subject.name
    );
    if let Some(recent) = subject.recent {
        recent.node.activity.blocked(subject.source.origin, lsn, &reason);
    }
    Error::msg(reason)
}

/// The transaction at a position, and the preceding position. `None` if the spool lacks the transaction, in which case
/// all members have applied it, or it was part of the copy that seeded this node.
fn transaction_at(source: &Source, lsn: Lsn) -> Result<Option<(Header, Lsn)>> {
    if lsn == Lsn::ZERO {
        return Ok(None);
    }
    let read = || {
        let before = source.spool.commit_before(lsn)?;
        let frame = source.spool.reader_after(before)?.try_next()?;
        Ok((frame, before))
    };
    match read() {
        Ok((frame, before)) => {
            let header = frame.and_then(|frame| frame.header());
            Ok(header.filter(|header| header.commit_lsn == lsn).map(|header| (header, before)))
        }
        Err(SpoolError::Gone { .. }) => Ok(None),
        Err(error) => Err(error.into()),
    }
}
