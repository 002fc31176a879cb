//! Reduces a failing script by delta debugging.

use std::time::Instant;

use anyhow::Result;

use super::script::{EXTENDED_PREFIX, Script, Step};

/// Leading words of statements that are rarely needed for a failure. Each group is first removed as a whole.
const GROUPS: [&[&str]; 7] = [
    &["select"],
    &["merge", "with"],
    &["delete", "truncate"],
    &["update"],
    &["begin", "commit", "rollback", "savepoint", "release"],
    &["set", "reset"],
    &["insert"],
];

/// Failing steps of any kind, and the test that a subsequence must still fail.
pub(super) struct Shrinker<T, F> {
    pub(super) steps: Vec<T>,
    pub(super) deadline: Instant,
    pub(super) fails: F,
}

impl<T: Clone, F: AsyncFnMut(Vec<T>) -> Result<bool>> Shrinker<T, F> {
    /// Removes the selected steps if the others still fail.
    pub(super) async fn try_removing(
        &mut self,
        is_removed: impl Fn(usize, &T) -> bool,
    ) -> Result<()> {
        let kept = self.steps.iter().enumerate().filter(|(index, step)| !is_removed(*index, step));
        let candidate: Vec<T> = kept.map(|(_, step)| step.clone()).collect();
        if candidate.len() < self.steps.len()
            && Instant::now() < self.deadline
            && (self.fails)(candidate.clone()).await?
        {
            self.steps = candidate;
        }
        Ok(())
    }

    /// Removes ever shorter ranges, until no single step can be removed or the deadline passes.
    pub(super) async fn minimize(mut self) -> Result<Vec<T>> {
        let mut size = self.steps.len();
        loop {
            let length = self.steps.len();
            size = size.min(length).div_ceil(2).max(1);
            // Backwards, because later statements depend on earlier ones.
            for start in (0..length).step_by(size).rev() {
                self.try_removing(|index, _| (start..start + size).contains(&index)).await?;
            }
            if size == 1 && self.steps.len() == length {
                return Ok(self.steps);
            }
        }
    }
}

/// Removes steps for as long as the script still `fails`, until no single step can be removed or `deadline` passes.
pub(super) async fn shrink(
    script: Script,
    deadline: Instant,
    mut fails: impl AsyncFnMut(&Script) -> Result<bool>,
) -> Result<Script> {
    let fails = async |steps: Vec<Step>| fails(&Script { steps }).await;
    let mut shrinker = Shrinker { steps: script.steps, deadline, fails };
    shrinker.try_removing(|_, step| *step == Step::Switchover).await?;
    shrinker.try_removing(|_, step| *step == Step::Compare).await?;
    let last = shrinker.steps.len().saturating_sub(1);
    shrinker.try_removing(|index, step| index < last && step.is_read()).await?;
    for group in GROUPS {
        shrinker.try_removing(|_, step| starts_with_any(step, group)).await?;
    }
    Ok(Script { steps: shrinker.minimize().await? })
}

fn starts_with_any(step: &Step, words: &[&str]) -> bool {
    let Step::Sql(sql) = step else { return false };
    words.iter().any(|word| sql.trim_start_matches(EXTENDED_PREFIX).starts_with(word))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn keeps_only_the_necessary_steps() -> Result<()> {
        let steps = (0..100).map(|number| Step::Sql(format!("update {number}"))).collect();
        let cause = Script::parse("update 3\nupdate 41\nupdate 99");
        let fails =
            async |script: &Script| Ok(cause.steps.iter().all(|step| script.steps.contains(step)));
        let deadline = Instant::now() + Duration::from_secs(3600);
        assert_eq!(shrink(Script { steps }, deadline, fails).await?, cause);
        Ok(())
    }
}
