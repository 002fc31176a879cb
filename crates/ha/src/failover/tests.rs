//! Tests of the component against a cluster state that commits every command immediately.
#![allow(clippy::unwrap_used, clippy::needless_update)]

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use synapsedb_cluster::gossip::{Facts, MemberState, MemberView, View};
use synapsedb_core::ids::{Incarnation, NodeId};
use synapsedb_core::state::ClusterState;
use tokio_util::sync::CancellationToken;

use super::*;

pub(super) fn node(number: u16) -> NodeId {
    NodeId::new(number).unwrap()
}

fn register(number: u16) -> Command {
    Command::RegisterMember {
        node: node(number),
        uuid: uuid::Uuid::from_u128(number.into()).to_string(),
        incarnation: Incarnation::FIRST,
        addresses: Addresses::default(),
        system_identifier: String::new(),
        postgres_version: 0,
    }
}

/// Nodes 1 to `members`, registered, no primary.
pub(super) fn cluster(members: u16) -> ClusterState {
    let mut state = ClusterState::default();
    for number in 1..=members {
        assert_eq!(state.apply(&register(number)), Outcome::Applied);
    }
    state
}

/// All nodes are alive and ready, as seen by node 1. `ages[i][j]` is the age of node j+1's heartbeat on node i+1.
pub(super) fn heard(ages: &[[u64; 3]; 3]) -> View {
    let members = (1..).map(node).zip(ages).enumerate().map(|(place, (id, row))| {
        let member = MemberView {
            state: MemberState::Alive,
            incarnation: Incarnation::FIRST,
            heartbeat_age_ms: Some(ages[0][place]),
            facts: Some(Facts { postgres_ready: true, ..Facts::default() }),
            hears: (1..).map(node).zip(row.iter().copied()).collect(),
            since_ms: 0,
        };
        (id, member)
    });
    View { members: members.collect::<BTreeMap<_, _>>(), ..View::default() }
}

struct Cluster {
    handle: Handle,
    state: Arc<watch::Sender<Arc<ClusterState>>>,
    view: watch::Sender<Arc<View>>,
    registration: watch::Sender<Registration>,
    leads: Arc<AtomicBool>,
    failing: Arc<AtomicU32>,
    proposed: Arc<Mutex<Vec<Command>>>,
    stop: CancellationToken,
    task: tokio::task::JoinHandle<Result<()>>,
}

/// Runs the component of node 1.
fn start(state: ClusterState) -> Cluster {
    let (state, watch_state) = watch::channel(Arc::new(state));
    let state = Arc::new(state);
    let all_well = heard(&[[0, 90, 90], [90, 0, 90], [90, 90, 0]]);
    let (view, watch_view) = watch::channel(Arc::new(all_well));
    let (registration, watch_registration) = watch::channel(Registration::default());
    let leads = Arc::new(AtomicBool::new(false));
    let failing = Arc::new(AtomicU32::new(0));
    let proposed = Arc::new(Mutex::new(Vec::new()));
    let (sees, fails, commits, keeps) =
        (Arc::clone(&leads), Arc::clone(&failing), Arc::clone(&state), Arc::clone(&proposed));
    let environment = Environment {
        history: Arc::new(History::open(None, node(1))),
        state: watch_state,
        view: watch_view,
        registration: watch_registration,
        is_leader: Box::new(move || sees.load(Ordering::Relaxed)),
        lag_ms: Box::new(|_| 0),
        stand: Box::new(|| {}),
        disk: watch::channel(SyncTimes::default()).1,
        decline_leadership: Box::new(|_| {}),
        propose: Arc::new(move |command| {
            let fail = fails
                .fetch_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1))
                .is_ok();
            let mut outcome = Err(anyhow::anyhow!("no leader"));
            if !fail {
                keeps.lock().push(command.clone());
                commits.send_modify(|state| {
                    let mut next = ClusterState::clone(state);
                    outcome = Ok(next.apply(&command));
                    *state = Arc::new(next);
                });
            }
            Box::pin(async move { outcome })
        }),
    };
    let config = Config { round_ms: 5, settle_ms: 100, unready_ms: 50, ..Config::default() };
    let identity = Identity {
        cluster_id: uuid::Uuid::from_u128(9),
        node: node(1),
        uuid: uuid::Uuid::from_u128(1),
        incarnation: Incarnation::FIRST,
        restored: None,
    };
    let (handle, task) = from_environment(config, identity, environment, &mut Registry::default());
    let stop = CancellationToken::new();
    let task = tokio::spawn(task.run(stop.clone()));
    Cluster { handle, state, view, registration, leads, failing, proposed, stop, task }
}

impl Cluster {
    async fn eventually(&self, what: &str, holds: impl Fn(&Self) -> bool) {
        for _ in 0..500 {
            if holds(self) {
                return;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        panic!("{what}: {:?} {:?}", self.handle.status(), self.state.borrow());
    }

    fn primary(&self) -> Option<u16> {
        self.state.borrow().primary.map(NodeId::get)
    }

    fn see(&self, change: impl FnOnce(&mut View)) {
        self.view.send_modify(|view| {
            let mut next = View::clone(view);
            change(&mut next);
            *view = Arc::new(next);
        });
    }
}

#[tokio::test]
async fn a_node_registers_at_start_and_when_something_changes() {
    let cluster = start(ClusterState::default());
    cluster.eventually("registered", |cluster| cluster.handle.is_registered()).await;
    assert_eq!(*cluster.proposed.lock(), [register(1)]);
    cluster.failing.store(3, Ordering::Relaxed);
    cluster.registration.send_modify(|registration| registration.postgres_version = 150_004);
    cluster
        .eventually("registered anew", |cluster| {
            cluster.state.borrow().members[&node(1)].postgres_version == 150_004
                && cluster.handle.is_registered()
        })
        .await;
    assert_eq!(cluster.handle.status().registration_error, None);
    cluster.stop.cancel();
    cluster.task.await.unwrap().unwrap();
    assert_eq!(cluster.proposed.lock().len(), 2);
}

#[tokio::test]
async fn a_refused_node_stops_with_the_reason() {
    let mut state = ClusterState::default();
    let Command::RegisterMember { node: id, incarnation, addresses, .. } = register(1) else {
        panic!()
    };
    state.apply(&Command::RegisterMember {
        node: id,
        uuid: "another".to_owned(),
        incarnation,
        addresses,
        system_identifier: String::new(),
        postgres_version: 0,
    });
    let cluster = start(state);
    let error = tokio::time::timeout(Duration::from_secs(5), cluster.task).await.unwrap();
    let text = format!("{:#}", error.unwrap().unwrap_err());
    assert!(text.contains("refuses to register node 1") && text.contains("another"), "{text}");
}

#[tokio::test]
async fn only_the_leader_appoints_a_primary_and_a_failed_primary_is_replaced() {
    let cluster = start(cluster(3));
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert_eq!(cluster.primary(), None, "nobody leads");
    cluster.leads.store(true, Ordering::Relaxed);
    cluster.eventually("appointed", |cluster| cluster.primary() == Some(1)).await;
    let ready = |view: &mut View, ready| {
        let member = view.members.get_mut(&node(1)).unwrap();
        member.facts.as_mut().unwrap().postgres_ready = ready;
    };
    cluster.see(|view| ready(view, false));
    tokio::time::sleep(Duration::from_millis(200)).await;
    assert_eq!(cluster.primary(), Some(1), "the cooldown of five seconds holds");
    cluster.leads.store(false, Ordering::Relaxed);
    cluster.see(|view| ready(view, true));
    cluster.state.send_modify(|state| {
        let mut next = ClusterState::clone(state);
        next.apply(&Command::SetPrimary { node: node(2), expected: next.epoch });
        *state = Arc::new(next);
    });
    cluster.see(|view| {
        view.members.values_mut().for_each(|member| _ = member.hears.remove(&node(2)));
        let lost = view.members.get_mut(&node(2)).unwrap();
        (lost.state, lost.heartbeat_age_ms) = (MemberState::Down, Some(9_000));
    });
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert_eq!(cluster.primary(), Some(2), "nobody leads");
    cluster.leads.store(true, Ordering::Relaxed);
    cluster.eventually("replaced", |cluster| cluster.primary() == Some(1)).await;
    assert_eq!(cluster.handle.status().appointments, 2);
    cluster.see(|view| {
        for member in view.members.values_mut() {
            member.facts.as_mut().unwrap().postgres_ready = false;
        }
        view.members.remove(&node(1));
    });
    cluster.eventually("nobody", |cluster| cluster.handle.status().nobody_eligible).await;
    cluster.stop.cancel();
    cluster.task.await.unwrap().unwrap();
}

#[tokio::test]
async fn a_leader_that_might_be_isolated_delays_failover() {
    let mut state = cluster(3);
    state.apply(&Command::SetPrimary { node: node(2), expected: state.epoch });
    let (begun, cluster) = (std::time::Instant::now(), start(state));
    cluster.see(|view| *view = heard(&[[0, 510, 420], [520, 0, 520], [430, 510, 0]]));
    cluster.leads.store(true, Ordering::Relaxed);
    cluster.eventually("replaced", |cluster| cluster.primary() == Some(1)).await;
    assert!(begun.elapsed() >= Duration::from_millis(Config::default().reachable_age_ms));
}
