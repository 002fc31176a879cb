//! Expands one rule of the grammar to the transactions of each session, and interleaves them.

use std::collections::{BTreeMap, VecDeque};

use anyhow::{Result, bail};

use super::schedule::{SESSIONS, Schedule, Step};
use crate::differential::clients::generator::choose_protocol;
use crate::differential::clients::rules::{Expansion, Grammar};
use crate::differential::generator::{Storage, draw};
use crate::differential::sandbox::transaction_state_after;
use crate::sim::Chance;

/// The number of values of each key. Concurrent schedules should rarely have a key in common.
const KEY_VALUES: u64 = 10_000;

/// Returns the grammar that was compiled in.
///
/// # Errors
/// When it is invalid.
pub fn built_in_grammar() -> Result<Grammar> {
    Grammar::parse(include_str!("grammar/rules.toml"), include_str!("grammar/schema.sql"))
}

/// Returns the name of the seed's rule, and its schedule.
pub(super) fn generate(grammar: &Grammar, storage: Storage, seed: u64) -> Result<(&str, Schedule)> {
    let mut chance = Chance::new(seed);
    let (rule, text) = expand_rule(grammar, storage, &mut chance)?;
    let mut schedule = Schedule::parse(&text)?;
    schedule.keys = [0_u64, 1, 2].map(|index| 3 * chance.below(KEY_VALUES) + index);
    schedule.steps = interleave(&schedule.steps, &mut chance);
    for step in &mut schedule.steps {
        if transaction_state_after(&step.request).is_none() {
            step.request = choose_protocol(&mut chance, &step.request);
        }
    }
    Ok((rule, schedule))
}

fn expand_rule<'a>(
    grammar: &'a Grammar,
    storage: Storage,
    chance: &mut Chance,
) -> Result<(&'a str, String)> {
    let mut usual = BTreeMap::new();
    let mut expansion =
        Expansion { grammar, chance, usual: &mut usual, client: 0, conditions: &[] };
    let conditions = [
        ("serializable", expansion.fragment("serializable")?.is_some()),
        ("partial", matches!(storage, Storage::Sharded { replicas: Some(_) })),
    ];
    expansion.conditions = &conditions;
    let mut candidates: Vec<(u64, &str)> =
        grammar.rules.iter().map(|(name, rule)| (rule.weight, name.as_str())).collect();
    while let Some(name) = draw(expansion.chance, &mut candidates) {
        let rule = &grammar.rules[name];
        if expansion.holds(&rule.when)?
            && let Some(text) = expansion.choose(rule.sql.as_slice())?
        {
            return Ok((name, text));
        }
    }
    bail!("invalid grammar: no rule applies under {conditions:?}")
}

/// Interleaves the steps of the sessions. The first session starts, and the others are often faster. Uniform choices
/// would rarely put one complete transaction between two statements of another.
fn interleave(steps: &[Step], chance: &mut Chance) -> Vec<Step> {
    let mut queues: [VecDeque<Step>; SESSIONS] = Default::default();
    for step in steps {
        queues[step.session].push_back(step.clone());
    }
    let length = queues[0].len();
    let head_start = 1 + chance.below(length.saturating_sub(1) as u64) as usize;
    let mut order: Vec<Step> = queues[0].drain(..head_start.min(length)).collect();
    let weights: [u64; SESSIONS] = [1, *chance.one_of(&[1, 3, 20]), *chance.one_of(&[1, 3])];
    loop {
        let sessions = (0..SESSIONS).filter(|session| !queues[*session].is_empty());
        let mut candidates: Vec<_> = sessions.map(|session| (weights[session], session)).collect();
        let Some(session) = draw(chance, &mut candidates) else { return order };
        order.extend(queues[session].pop_front());
    }
}
