//! Limits the retries after errors that may be transient but are not a condition of this node, such as a foreign
//! server's refusal. Otherwise one table could stop its origin's stream, and thereby every takeover.

use std::time::{Duration, Instant};

use synapsedb_core::lsn::Lsn;
use synapsedb_pg::wire::backend::ServerError;

use crate::server_errors::is_local_condition;

/// How long a transaction is retried before its failure counts as permanent.
const RETRY_FOR: Duration = Duration::from_secs(10);
/// The minimum number of attempts, because a single lock wait can last for all of [`RETRY_FOR`].
const ATTEMPTS_MIN: u32 = 3;
/// An error that has exceeded the limit is not retried if it recurs within this time. Otherwise each transaction of a
/// backlog would add [`RETRY_FOR`] to the lag.
const RECURRENCE: Duration = Duration::from_secs(60);

/// The recent failures of one origin's transactions, or of one term's orphans.
#[derive(Default)]
pub struct RetryLimit {
    /// The applied position, when the next transaction first failed, and how often it has failed.
    stalled: Option<(Lsn, Instant, u32)>,
    /// The SQLSTATE that has exceeded the limit, and when it last occurred.
    exceeded: Option<(String, Instant)>,
}

impl RetryLimit {
    /// Records a failure of the transaction after `applied`, and returns whether the failure counts as permanent.
    pub fn is_exceeded(&mut self, error: &ServerError, applied: Lsn, now: Instant) -> bool {
        if is_local_condition(error) {
            return false;
        }
        let sqlstate = error.sqlstate.as_str();
        let earlier = self.stalled.filter(|(position, ..)| *position == applied);
        let (since, attempts) =
            earlier.map_or((now, 1), |(_, since, attempts)| (since, attempts.saturating_add(1)));
        self.stalled = Some((applied, since, attempts));
        let recurs = self
            .exceeded
            .as_ref()
            .is_some_and(|(known, at)| known == sqlstate && now - *at < RECURRENCE);
        let is_exceeded = recurs || attempts >= ATTEMPTS_MIN && now - since >= RETRY_FOR;
        if is_exceeded {
            self.exceeded = Some((sqlstate.to_owned(), now));
        }
        is_exceeded
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether the limit is exceeded at each of these positions and seconds.
    fn outcomes(sqlstate: &str, routine: &str, attempts: &[(u64, u64)]) -> Vec<bool> {
        let error =
            ServerError::parse(format!("VERROR\x00C{sqlstate}\x00R{routine}\x00").as_bytes());
        let (mut limit, start) = (RetryLimit::default(), Instant::now());
        let attempt = |&(lsn, second): &(u64, u64)| {
            limit.is_exceeded(&error, Lsn(lsn), start + Duration::from_secs(second))
        };
        attempts.iter().map(attempt).collect()
    }

    #[test]
    fn only_local_conditions_are_retried_indefinitely() {
        for (sqlstate, routine, is_limited) in [
            ("53100", "mdextend", false),
            ("55P03", "ProcessInterrupts", false),
            ("SY003", "exec_stmt_raise", false),
            ("53100", "pgfdw_report_error", true),
            ("40001", "exec_stmt_raise", true),
            ("08001", "connect_pg_server", true),
            ("58P01", "internal_load_library", true),
        ] {
            let found = outcomes(sqlstate, routine, &[(1, 0), (1, 5), (1, 9), (1, 10)]);
            assert_eq!(found, [false, false, false, is_limited], "{sqlstate} {routine}");
        }
    }

    #[test]
    fn progress_restarts_the_limit_unless_the_error_has_recently_exceeded_it() {
        let attempts = [(1, 0), (1, 9), (2, 10), (2, 20), (2, 21), (3, 22), (4, 90)];
        assert_eq!(
            outcomes("08001", "", &attempts),
            [false, false, false, false, true, true, false]
        );
    }
}
