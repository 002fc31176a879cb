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

/// Removes steps for as long as the script still `fails`, until no single step can be removed or `deadline` passes.
pub(super) async fn shrink(
    mut script: Script,
    deadline: Instant,
    mut fails: impl AsyncFnMut(&Script) -> Result<bool>,
) -> Result<Script> {
    let mut try_removing =
        async |script: &mut Script, is_removed: &dyn Fn(usize, &Step) -> bool| {
            let kept = script.steps.iter().enumerate().filter(|(i, step)| !is_removed(*i, step));
            let candidate = Script { steps: kept.map(|(_, step)| step.clone()).collect() };
            let accepted =
                candidate != *script && Instant::now() < deadline && fails(&candidate).await?;
            if accepted {
                *script = candidate;
            }
            anyhow::Ok(accepted)
        };
    try_removing(&mut script, &|_, step| *step == Step::Switchover).await?;
    try_removing(&mut script, &|_, step| *step == Step::Compare).await?;
    let last = script.steps.len().saturating_sub(1);
    try_removing(&mut script, &|index, step| index < last && step.is_read()).await?;
    for group in GROUPS {
        try_removing(&mut script, &|_, step| starts_with_any(step, group)).await?;
    }
    let mut size = script.steps.len();
    loop {
        let length = script.steps.len();
        size = size.min(length).div_ceil(2).max(1);
        // Backwards, because later statements depend on earlier ones.
        for start in (0..length).step_by(size).rev() {
            try_removing(&mut script, &|index, _| (start..start + size).contains(&index)).await?;
        }
        if size == 1 && script.steps.len() == length {
            return Ok(script);
        }
    }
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
