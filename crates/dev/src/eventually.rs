//! Waits for a condition instead of sleeping for a fixed time.

use std::time::Duration;

use tokio::time::Instant;

/// The initial interval between two checks. Each check may open a connection, so the interval grows to a sixth of the
/// time already waited. This keeps many waiters from taking CPU time from the work that they wait for.
const PAUSE: Duration = Duration::from_millis(40);
/// The longest pause.
const LONGEST: Duration = Duration::from_millis(500);

/// Polls until `check` succeeds. A check that does not return before the deadline counts as failed.
///
/// # Panics
/// When `deadline` has passed, with `what` and the reason why the last check failed.
pub async fn eventually(
    what: &str,
    deadline: Duration,
    check: impl AsyncFnMut() -> Result<(), String>,
) {
    if let Err(reason) = try_eventually(deadline, check).await {
        panic!("after {deadline:?} it is still not so that {what}: {reason}");
    }
}

/// Polls until `check` succeeds.
///
/// # Errors
/// When `deadline` has passed, with the reason why the last check failed.
pub async fn try_eventually(
    deadline: Duration,
    mut check: impl AsyncFnMut() -> Result<(), String>,
) -> Result<(), String> {
    let begun = Instant::now();
    let end = begun + deadline;
    let mut reason = "no look has answered".to_owned();
    loop {
        match tokio::time::timeout_at(end, check()).await {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(why)) => reason = why,
            Err(_) => return Err(format!("{reason} (and the last look did not answer)")),
        }
        let pause = (begun.elapsed() / 6).clamp(PAUSE, LONGEST);
        if Instant::now() + pause >= end {
            return Err(reason);
        }
        tokio::time::sleep(pause).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_timeout_reports_the_last_failure() {
        let mut looks = 0;
        let answer = try_eventually(Duration::from_millis(200), async || {
            looks += 1;
            Err(format!("look {looks}"))
        })
        .await;
        assert_eq!(answer, Err(format!("look {looks}")));
        assert!(looks > 1);
    }

    #[tokio::test]
    async fn a_check_that_hangs_times_out() {
        let answer = try_eventually(Duration::from_millis(100), async || {
            std::future::pending::<()>().await;
            Ok(())
        })
        .await;
        assert!(answer.is_err_and(|reason| reason.contains("did not answer")));
    }
}
