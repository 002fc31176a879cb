//! Reports sequences that may have returned a value twice, such as those that have left this node's run before the
//! agent could move them.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use synapsedb_core::sequence::Allocation;
use synapsedb_pg::quote;
use synapsedb_replica::this_node::ThisNode;

use super::server::Sequence;

/// How long an overrun remains among the node's warnings.
const WARNING_DURATION: Duration = Duration::from_secs(3600);
/// How many warnings are shown.
const WARNINGS_MAX: usize = 20;

struct Overrun {
    /// The end of the run.
    after: i64,
    reached: i64,
    at: Instant,
    /// Set once another node is known to have used values after the run.
    warning: Option<String>,
}

/// The recent overruns.
#[derive(Default)]
pub(super) struct Overruns {
    by_oid: Mutex<BTreeMap<u32, Overrun>>,
    /// The warning about the short sequences at the last failover, and its time.
    short: Mutex<Option<(String, Instant)>>,
}

impl Overruns {
    /// Records that the sequence has passed `after`, the end of its run.
    pub(super) fn record(
        &self,
        node: &ThisNode,
        sequence: &Sequence,
        allocation: &Allocation<'_>,
        after: i64,
    ) {
        let mut overrun =
            Overrun { after, reached: sequence.value, at: Instant::now(), warning: None };
        node.metrics.sequence_overruns.inc();
        if allocation.others().any(|other| allocation.layout.is_past(other.upto, after)) {
            overrun.warn(sequence);
        } else {
            tracing::warn!(
                "{}; the other nodes continue above these values",
                overrun.describe(sequence)
            );
        }
        let mut overruns = self.by_oid.lock();
        if let Some(earlier) =
            overruns.remove(&sequence.oid).filter(|earlier| earlier.at.elapsed() < WARNING_DURATION)
        {
            (overrun.after, overrun.warning) = (earlier.after, overrun.warning.or(earlier.warning));
        }
        overruns.insert(sequence.oid, overrun);
    }

    /// Records that a failed primary may have drawn more values from a sequence than were skipped.
    pub(super) fn record_unknown_position(&self, sequence: &Sequence) {
        let warning = format!(
            "sequence {} may repeat values that the failed primary returned last: compare it with the values in use, \
             and correct it with setval(). To prevent this, give the sequence a larger range",
            quote::qualified(&sequence.name.0, &sequence.name.1)
        );
        tracing::warn!("{warning}");
        let (value, warning) = (sequence.value, Some(warning));
        self.by_oid.lock().insert(
            sequence.oid,
            Overrun { after: value, reached: value, at: Instant::now(), warning },
        );
    }

    /// Records the short sequences that a failed primary may have overrun. The endpoints wait for the reservations of
    /// such a sequence, but direct connections do not.
    pub(super) fn record_short(&self, sequences: &[&Sequence]) {
        let name = |it: &&Sequence| quote::qualified(&it.name.0, &it.name.1);
        let mut names = Vec::from_iter(sequences.iter().take(WARNINGS_MAX).map(name));
        let more = sequences.len() - names.len();
        names.extend((more > 0).then(|| format!("{more} more")));
        if names.is_empty() {
            return;
        }
        let warning = format!(
            "if direct connections drew many values from these short sequences just before the primary failed, compare \
             the sequences with the values in use, and correct them with setval(): {}. Values drawn at the endpoints \
             are not affected",
            names.join(", ")
        );
        tracing::warn!("{warning}");
        *self.short.lock() = Some((warning, Instant::now()));
    }

    /// Checks for a node that drew at the same time, and whose reservation has arrived only now.
    pub(super) fn review(&self, sequence: &Sequence, allocation: &Allocation<'_>) {
        let (mut overruns, layout) = (self.by_oid.lock(), &allocation.layout);
        if let Some(overrun) =
            overruns.get_mut(&sequence.oid).filter(|overrun| overrun.warning.is_none())
            && allocation.others().any(|other| {
                layout.is_past(other.upto, overrun.after)
                    && (other.claimed
                        || layout.block_of(other.upto) <= layout.block_of(overrun.reached))
            })
        {
            overrun.warn(sequence);
        }
    }

    pub(super) fn retain(&self, exists: impl Fn(u32) -> bool) {
        self.by_oid
            .lock()
            .retain(|oid, overrun| exists(*oid) && overrun.at.elapsed() < WARNING_DURATION);
    }

    pub(super) fn warnings(&self) -> Vec<String> {
        self.retain(|_| true);
        let overruns = self.by_oid.lock();
        let mut all = overruns.values().filter_map(|overrun| overrun.warning.as_ref());
        let mut warnings: Vec<_> = all.by_ref().take(WARNINGS_MAX).cloned().collect();
        let more = all.count();
        warnings.extend(
            (more > 0)
                .then(|| format!("{more} more sequences may repeat values: see the agent's log")),
        );
        let short = self.short.lock().clone().filter(|(_, at)| at.elapsed() < WARNING_DURATION);
        warnings.extend(short.map(|(warning, _)| warning));
        warnings
    }
}

impl Overrun {
    fn describe(&self, sequence: &Sequence) -> String {
        let (schema, name) = (quote::ident(&sequence.name.0), quote::ident(&sequence.name.1));
        let Self { after, reached, .. } = self;
        format!(
            "sequence {schema}.{name} has advanced to {reached}, past the end of this node's range ({after})"
        )
    }

    fn warn(&mut self, sequence: &Sequence) {
        let warning = format!(
            "{}, and another node has used higher values. Unless setval() advanced it, both nodes may have returned \
             the same values: check the rows in this range, and see `synapsedb conflicts`",
            self.describe(sequence)
        );
        tracing::warn!("{warning}");
        self.warning = Some(warning);
    }
}
