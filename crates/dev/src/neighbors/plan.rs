//! Derives the sequence of events from a seed.

use anyhow::{Context as _, Result, ensure};
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, SliceRandom as _};
use rand::{Rng as _, SeedableRng as _};

use super::catalog::{Catalog, Kind};

/// One occurrence of a kind.
#[derive(Debug)]
pub(super) struct Event<'a> {
    pub(super) number: usize,
    pub(super) name: &'a str,
    pub(super) kind: &'a Kind,
    pub(super) parameters: Parameters,
}

/// Where a script runs, and with which values.
#[derive(Debug, Default)]
pub(super) struct Parameters {
    pub(super) database: String,
    pub(super) schema: String,
    /// Whether the two replicas exchange the roles B and C.
    pub(super) swaps_replicas: bool,
    pub(super) choices: Vec<(String, String)>,
}

/// Plans `count` events of the `selected` kinds, or of all kinds if none is selected.
pub(super) fn generate<'a>(
    catalog: &'a Catalog,
    selected: &[String],
    databases: &[String],
    count: usize,
    seed: u64,
) -> Result<Vec<Event<'a>>> {
    for name in selected {
        ensure!(
            catalog.kinds.contains_key(name),
            "unknown kind of event \"{name}\"; the kinds are {:?}",
            catalog.kinds.keys()
        );
    }
    // Dealing instead of sampling includes rare kinds in short runs, and makes the duration predictable.
    let mut deck: Vec<(usize, &String, &Kind)> = Vec::new();
    for (name, kind) in &catalog.kinds {
        if selected.is_empty() || selected.contains(name) {
            deck.extend((0..kind.weight).map(|copy| (copy, name, kind)));
        }
    }
    let mut random = StdRng::seed_from_u64(seed);
    deck.shuffle(&mut random);
    deck.sort_by_key(|card| card.0 > 0);
    let mut dealt: Vec<_> = deck.into_iter().cycle().take(count).collect();
    dealt.shuffle(&mut random);

    let mut events = Vec::new();
    for (number, (_, name, kind)) in (1_usize..).zip(dealt) {
        let databases = kind.databases.as_deref().unwrap_or(databases);
        ensure!(!databases.is_empty(), "kind \"{name}\" has no database");
        let mut choices = Vec::new();
        for (variable, values) in &kind.choices {
            let value = values
                .choose(&mut random)
                .with_context(|| format!("choice \"{variable}\" has no value"))?;
            choices.push((variable.clone(), value.clone()));
        }
        let parameters = Parameters {
            database: databases[number % databases.len()].clone(),
            schema: format!("event_{number}"),
            swaps_replicas: random.random(),
            choices,
        };
        events.push(Event { number, name, kind, parameters });
    }
    Ok(events)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seed_determines_the_plan() -> Result<()> {
        let catalog = Catalog::load(None)?;
        let plan = |seed| {
            generate(&catalog, &[], &["shop".to_owned()], 50, seed)
                .map(|events| format!("{events:?}"))
        };
        assert_eq!(plan(1)?, plan(1)?);
        assert_ne!(plan(1)?, plan(2)?);
        Ok(())
    }

    #[test]
    fn plan_contains_exactly_the_selected_kinds() -> Result<()> {
        let catalog = Catalog::load(None)?;
        let all = generate(&catalog, &[], &["shop".to_owned()], catalog.kinds.len(), 1)?;
        assert!(
            catalog.kinds.keys().all(|name| all.iter().any(|event| event.name == name.as_str()))
        );
        let dumps = generate(&catalog, &["dump".to_owned()], &["shop".to_owned()], 30, 1)?;
        assert_eq!(dumps.iter().filter(|event| event.name == "dump").count(), 30);
        assert!(generate(&catalog, &["unknown".to_owned()], &["shop".to_owned()], 1, 1).is_err());
        Ok(())
    }
}
