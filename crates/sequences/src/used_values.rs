//! Finds the values that a failed node has stored in rows, but has not announced: it may have overrun its range, or
//! used a new sequence, since its agent's last check. This serves the sequences that cannot afford to skip all values
//! that the node can have generated.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::Result;
use synapsedb_core::ids::NodeId;
use synapsedb_core::sequence::ReservationKind;

use super::allocator::{Allocator, ClusterView};
use super::server::{Mark, MarkKey, Sequence};

/// How long the search may delay the writes of a new primary.
const SEARCH_TIME_MAX: Duration = Duration::from_secs(2);

/// Extends the reservations of the `failed` node to the values that it has stored without announcing them. `replicated`
/// has the rows that the extended reservations override.
pub(super) async fn reserve(
    allocator: &mut Allocator,
    view: &ClusterView,
    sequences: &[Sequence],
    failed: NodeId,
    replicated: &BTreeMap<MarkKey, Mark>,
) -> Result<()> {
    let (server, started) = (allocator.server().await?, Instant::now());
    let mut sequences = Vec::from_iter(sequences);
    // New tables are the most likely to have been loaded.
    sequences.sort_by_key(|sequence| Reverse(sequence.oid));
    let mut short = Vec::new();
    sequences.retain(|sequence| {
        let Some(allocation) = view.allocation(sequence) else { return false };
        let is_skipped = allocator.last_possible(sequence, &allocation).is_some();
        if !is_skipped && allocator.unchecked_bytes.is_some() {
            match allocation.layout.has_few_values() {
                true => short.push(*sequence),
                false => allocator.overruns.record_unknown_position(sequence),
            }
        }
        !is_skipped
    });
    allocator.overruns.record_short(&short);
    for (searched, sequence) in sequences.iter().enumerate() {
        if started.elapsed() > SEARCH_TIME_MAX {
            let skipped = sequences.len() - searched;
            tracing::warn!(skipped, "no time is left to compare all sequences with their columns");
            break;
        }
        let allocation = view.allocation(sequence);
        let Some(allocation) = allocation.filter(|it| !it.ignores_primary()) else { continue };
        let runs = allocation.others().filter(|other| other.kind == ReservationKind::Run);
        let later = |a, b| if allocation.layout.is_past(a, b) { a } else { b };
        let announced = runs.map(|run| run.upto).fold(sequence.used(), later);
        if let Some(used) = server.last_value_in_use(sequence, announced).await? {
            let key = MarkKey::of_run(sequence.name.clone(), failed);
            let overridden = replicated.get(&key).copied();
            allocator.received.insert(key, ((used, false), overridden));
        }
    }
    Ok(())
}
