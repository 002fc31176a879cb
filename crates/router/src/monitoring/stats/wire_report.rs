//! The format in which agents exchange statistics, compatible with older and newer releases.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{Counts, Report};
use crate::config::Endpoint;
use crate::servers::traffic::FlowCounts;

/// The endpoints that every version has. They are sent by position, because the earliest versions require exactly
/// these.
const BY_PLACE: usize = 2;
/// The other endpoints, which are sent by name. An agent ignores those that it does not know.
const BY_NAME: [Endpoint; Endpoint::COUNT - BY_PLACE] = [Endpoint::Split];

/// A report as agents exchange it. Missing fields count as zero, and unknown fields are ignored.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct WireReport {
    agents: Vec<u16>,
    endpoints: Vec<Counts>,
    flows: Vec<BTreeMap<u16, FlowCounts>>,
    connect_failures: BTreeMap<u16, u64>,
    others: BTreeMap<String, EndpointReport>,
}

/// The counters of one endpoint.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct EndpointReport {
    counts: Counts,
    flows: BTreeMap<u16, FlowCounts>,
}

impl From<Report> for WireReport {
    fn from(report: Report) -> Self {
        let Report { agents, mut endpoints, mut flows, connect_failures } = report;
        let counts = endpoints.split_off(BY_PLACE.min(endpoints.len()));
        let more = flows.split_off(BY_PLACE.min(flows.len()));
        let parts =
            counts.into_iter().zip(more).map(|(counts, flows)| EndpointReport { counts, flows });
        let names = BY_NAME.iter().map(|endpoint| endpoint.name().to_owned());
        Self { agents, endpoints, flows, connect_failures, others: names.zip(parts).collect() }
    }
}

impl From<WireReport> for Report {
    fn from(told: WireReport) -> Self {
        let WireReport { agents, mut endpoints, mut flows, connect_failures, mut others } = told;
        endpoints.resize_with(BY_PLACE, Counts::default);
        flows.resize_with(BY_PLACE, BTreeMap::new);
        for endpoint in BY_NAME {
            let part = others.remove(endpoint.name()).unwrap_or_default();
            endpoints.push(part.counts);
            flows.push(part.flows);
        }
        Self { agents, endpoints, flows, connect_failures }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    /// A report in the format of the earliest releases.
    #[derive(Serialize, Deserialize)]
    struct LegacyReport {
        agents: Vec<u16>,
        endpoints: [Counts; 2],
        flows: [BTreeMap<u16, FlowCounts>; 2],
        connect_failures: BTreeMap<u16, u64>,
    }

    fn report() -> Report {
        let counts = |clients| Counts { clients, ..Counts::default() };
        let flow = |total| BTreeMap::from([(1, FlowCounts { total, ..FlowCounts::default() })]);
        Report {
            agents: vec![2],
            endpoints: vec![counts(1), counts(2), counts(3)],
            flows: vec![flow(10), flow(20), flow(30)],
            connect_failures: BTreeMap::from([(1, 5)]),
        }
    }

    #[test]
    fn reports_are_compatible_with_older_and_newer_versions() {
        let text = serde_json::to_string(&WireReport::from(report())).unwrap();
        // The same version.
        let same = Report::from(serde_json::from_str::<WireReport>(&text).unwrap());
        assert_eq!((&same.endpoints, &same.flows), (&report().endpoints, &report().flows));
        // The earliest format, in both directions.
        let first: LegacyReport = serde_json::from_str(&text).unwrap();
        assert_eq!((first.endpoints[1].clients, first.flows[1][&1].total), (2, 20));
        let text = serde_json::to_string(&first).unwrap();
        let mut all = report();
        all.add(serde_json::from_str::<WireReport>(&text).unwrap().into());
        let clients: Vec<u64> = all.endpoints.iter().map(|counts| counts.clients).collect();
        assert_eq!((clients, all.flows[2][&1].total), (vec![2, 4, 3], 30));
        assert_eq!(all.connect_failures[&1], 10);
        // A version without a split endpoint.
        let mut few = report();
        few.endpoints.truncate(2);
        few.flows.truncate(2);
        let text = serde_json::to_string(&WireReport::from(few)).unwrap();
        let told = Report::from(serde_json::from_str::<WireReport>(&text).unwrap());
        assert_eq!((told.endpoints.len(), told.endpoints[2]), (3, Counts::default()));
        // A version with more endpoints, and with more or fewer counters.
        let newer = r#"{"agents":[3],"endpoints":[{"clients":7,"what":1},{}],"flows":[{},{"4":{"else":2}}],"new":{},
            "others":{"admin":{"counts":{},"flows":{},"x":1},"split":{"counts":{"clients":9}}}}"#;
        let told = Report::from(serde_json::from_str::<WireReport>(newer).unwrap());
        let clients: Vec<u64> = told.endpoints.iter().map(|counts| counts.clients).collect();
        assert_eq!((clients, told.agents), (vec![7, 0, 9], vec![3]));
    }
}
