//! Replication lag between all nodes: the age of probe rows, bytes of WAL, commit times, and the lag matrix.
//!
//! Lag must never be understated. An origin's stale heartbeat is not used as its current position, and the earlier
//! reports of an unreachable receiver are not shown.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric as _};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::gauge::ConstGauge;
use synapsedb_cluster::gossip::{Facts, MemberState, MemberView, View};
use synapsedb_core::ids::NodeId;
use synapsedb_core::lsn::Lsn;
use synapsedb_core::version::VersionVector;
use synapsedb_replica::recent::RecentWrites;

use super::Subsystems;
use super::api::{LaneBody, MatrixLaneBody, MatrixRowBody};
use super::status;

/// The call that requests the status of a node's incoming streams.
const SERVICE: &str = "replication.lanes";

/// How long a node may take to respond for the lag matrix.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(1000);

/// An older report is not used as an origin's current position.
const HEARTBEAT_AGE_MAX_MS: u64 = 2000;

/// The positions that this node reports.
pub(crate) fn facts(
    recent: &RecentWrites,
    postgres_ready: bool,
    applied: VersionVector,
    wal_lsn: Lsn,
) -> Facts {
    // The read position is taken first, so that the published position covers everything before it.
    let unread_bytes = wal_lsn.bytes_since(recent.node.activity.read());
    let own = recent.spools.get(recent.node.identity.node);
    let published_lsn = own.map(|(_, spool)| *spool.tail_watch().borrow()).unwrap_or_default();
    let lag_ms = status::lag_ms(&recent.node);
    let received = VersionVector::default();
    let clock_set_back = recent.node.clock.look();
    Facts {
        postgres_ready,
        clock_set_back,
        short_of_space: recent.node.space.look(),
        fault: None,
        disk: None,
        applied,
        received,
        wal_lsn,
        published_lsn,
        unread_bytes,
        lag_ms,
    }
}

/// The bytes of the origin's WAL that may contain unapplied transactions; `None` while the origin or its server does
/// not respond.
pub(crate) fn bytes(view: &View, origin: Option<&MemberView>, applied: Lsn) -> Option<u64> {
    let member = origin?;
    let facts = member.facts.as_ref()?;
    let heard = member
        .heartbeat_age_ms
        .is_some_and(|age_ms| age_ms <= view.age_limit_ms(HEARTBEAT_AGE_MAX_MS));
    (heard && member.state == MemberState::Alive && facts.server_is_up())
        .then(|| facts.published_lsn.bytes_since(applied) + facts.unread_bytes)
}

/// Estimates the lag for an origin: the time from commit to apply of its last transaction, or the age of the newest
/// probe row if none has arrived for more than `rare_ms`.
pub(crate) fn estimate_ms(
    delay_ms: Option<u64>,
    probe_age_ms: Option<u64>,
    rare_ms: u64,
) -> Option<u64> {
    match (delay_ms, probe_age_ms) {
        (Some(delay_ms), Some(age_ms)) if age_ms <= rare_ms => Some(delay_ms),
        (delay_ms, age_ms) => age_ms.or(delay_ms),
    }
}

/// Responds to the nodes that assemble the lag matrix.
pub(crate) fn serve(parts: &Arc<Subsystems>) {
    let serving = parts.clone();
    parts.recent.node.peers.serve(SERVICE, move |_, _| {
        let parts = serving.clone();
        Box::pin(async move {
            let lanes = own_lanes(&parts);
            serde_json::to_vec(&lanes).map(Bytes::from).map_err(|error| error.to_string())
        })
    });
}

fn own_lanes(parts: &Subsystems) -> Vec<MatrixLaneBody> {
    status::collect(parts).lanes.into_iter().map(MatrixLaneBody::from).collect()
}

/// Queries the streams of all nodes. A node that does not respond in time is listed with the reason.
pub(crate) async fn matrix(parts: &Subsystems) -> Vec<MatrixRowBody> {
    let mut nodes = parts.recent.node.peers.others();
    nodes.push(parts.recent.node.identity.node);
    nodes.sort_unstable();
    join_all(nodes.into_iter().map(|node| row(parts, node))).await
}

async fn row(parts: &Subsystems, node: NodeId) -> MatrixRowBody {
    let lanes = if node == parts.recent.node.identity.node {
        Ok(own_lanes(parts))
    } else {
        let answer =
            parts.recent.node.peers.call_within(node, SERVICE, Bytes::new(), ANSWER_TIMEOUT).await;
        answer.map_err(|error| error.to_string()).and_then(|answer| {
            serde_json::from_slice(&answer)
                .map_err(|error| format!("invalid response from node {node}: {error}"))
        })
    };
    let node = node.get();
    match lanes {
        Ok(lanes) => MatrixRowBody { node, unreachable: None, lanes: Some(lanes) },
        Err(reason) => MatrixRowBody { node, unreachable: Some(reason), lanes: None },
    }
}

/// The lag metrics per origin, computed at each scrape. Unknown values are omitted.
pub(crate) struct Metrics {
    pub(crate) parts: Arc<Subsystems>,
}

impl std::fmt::Debug for Metrics {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("lag::Metrics")
    }
}

/// A metric's name, its help text, and its value for a stream.
type LaneMetric = (&'static str, &'static str, fn(&LaneBody) -> Option<u64>);

const METRICS: [LaneMetric; 4] = [
    (
        "synapsedb_replication_lag_ms",
        "How long the origin's last transaction took to be applied here, or how old its newest probe row is",
        |lane| lane.lag_ms,
    ),
    (
        "synapsedb_replication_lag_bytes",
        "Bytes of the origin's WAL that may hold transactions not applied here",
        |lane| lane.lag_bytes,
    ),
    (
        "synapsedb_replication_probe_age_ms",
        "The age of the origin's newest probe row that arrived here",
        |lane| lane.probe_age_ms,
    ),
    ("synapsedb_replication_heartbeat_age_ms", "Time since the origin's last heartbeat", |lane| {
        lane.heartbeat_age_ms
    }),
];

impl Collector for Metrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), std::fmt::Error> {
        let lanes = status::collect(&self.parts).lanes;
        for (name, help, value) in METRICS {
            let mut family = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
            for lane in &lanes {
                let Some(value) = value(lane) else { continue };
                let gauge = ConstGauge::new(i64::try_from(value).unwrap_or(i64::MAX));
                let labels = [("origin", lane.origin.to_string())];
                gauge.encode(family.encode_family(&labels)?)?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use synapsedb_core::ids::Incarnation;

    use super::*;

    fn member(state: MemberState, heartbeat_age_ms: Option<u64>, facts: Facts) -> MemberView {
        MemberView {
            state,
            incarnation: Incarnation::FIRST,
            heartbeat_age_ms,
            facts: Some(facts),
            hears: BTreeMap::new(),
            since_ms: 0,
        }
    }

    #[test]
    fn lag_equals_the_delay_of_the_last_transaction_until_probes_stop() {
        assert_eq!(estimate_ms(Some(1), Some(1_990), 4_000), Some(1));
        assert_eq!(estimate_ms(Some(900), Some(1_990), 4_000), Some(900), "it catches up");
        assert_eq!(estimate_ms(Some(1), Some(4_001), 4_000), Some(4_001), "nothing comes");
        assert_eq!(estimate_ms(None, Some(1_990), 4_000), Some(1_990), "the agent has just begun");
        assert_eq!(estimate_ms(None, None, 4_000), None);
    }

    #[test]
    fn lag_bytes_require_a_recent_report_from_the_origin() {
        let facts = Facts {
            postgres_ready: true,
            published_lsn: Lsn(100),
            unread_bytes: 7,
            ..Facts::default()
        };
        let of = |state, age_ms, facts: &Facts, applied| {
            bytes(&View::default(), Some(&member(state, age_ms, facts.clone())), Lsn(applied))
        };
        assert_eq!(of(MemberState::Alive, Some(90), &facts, 60), Some(47));
        assert_eq!(of(MemberState::Alive, Some(90), &facts, 100), Some(7));
        // A transaction may be applied before the heartbeat that reports it arrives.
        assert_eq!(of(MemberState::Alive, Some(90), &facts, 200), Some(7));
        assert_eq!(of(MemberState::Alive, Some(2001), &facts, 100), None);
        assert_eq!(of(MemberState::Alive, None, &facts, 100), None);
        for state in [MemberState::Suspect, MemberState::Down, MemberState::Left] {
            assert_eq!(of(state, Some(90), &facts, 100), None);
        }
        let unready = Facts { postgres_ready: false, ..facts };
        assert_eq!(of(MemberState::Alive, Some(90), &unready, 100), None);
        assert_eq!(bytes(&View::default(), None, Lsn(100)), None);
    }
}
