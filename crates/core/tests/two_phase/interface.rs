//! Tests of what the model does not reach: text and JSON forms, batches, and several participants.

use synapsedb_core::ids::{Epoch, Incarnation};
use synapsedb_core::outcome::Id;
use synapsedb_core::state::{self, Addresses, ClusterState};
use synapsedb_core::time::Timestamp;
use synapsedb_core::two_phase::coordinator::{Effect, Event, Response};
use synapsedb_core::two_phase::{
    Branch, Command, Commit, Condition, Coordinator, DecisionLog, Gid, Participant, Proposal,
    Pruning, Scope, Status, Sweep, Vote, VoterRotation, branch, voters,
};

use crate::model::node_id;

fn gid(time: i64, origin: usize) -> Gid {
    Gid::new(Timestamp(time), node_id(origin), Id::new(node_id(0), 1, 2), "bank").unwrap()
}

#[test]
fn only_the_agent_prepares_the_transaction_of_another_node() {
    let (own, text) = (gid(7, 1), gid(7, 1).to_string());
    assert_eq!(Gid::of_prepared(&text, node_id(1), false), Some(own.clone()));
    assert_eq!(Gid::of_prepared(&text, node_id(0), true), Some(own));
    assert_eq!(Gid::of_prepared(&text, node_id(0), false), None);
    assert_eq!(Gid::of_prepared("synapsedb1:mine", node_id(1), true), None);
}

#[test]
fn gid_round_trips_and_fits_postgresql() {
    let text = "synapsedb1:7:2:00010000000000000001000000000002:bank";
    assert_eq!(gid(7, 1).to_string(), text);
    let name = format!("a:'{}", "é".repeat(30));
    let longest = Gid::new(Timestamp(i64::MIN), node_id(15), gid(0, 0).id(), &name).unwrap();
    assert!(longest.to_string().len() < 200);
    assert_eq!(longest.to_string().parse(), Ok(longest));
    for (from, to) in [("db1", "db2"), (":7", ":07"), (":2:", ":0:"), ("bank", ""), (":bank", "")] {
        assert!(text.replace(from, to).parse::<Gid>().is_err(), "{to}");
    }
    assert!(text.replace("bank", &"x".repeat(64)).parse::<Gid>().is_err());
}

#[test]
fn age_is_ordered_by_time_and_then_origin() {
    assert!(gid(1, 2).is_older_than(&gid(2, 0)) && gid(1, 0).is_older_than(&gid(1, 1)));
    assert!(!gid(1, 0).is_older_than(&gid(1, 0)));
}

#[test]
fn batch_is_applied_in_order_and_survives_serialization() {
    let substitute = |n| Command::Substitute { gid: gid(1, 0), node: node_id(n), known: 0 };
    let batch = vec![
        Command::Commit { gid: gid(1, 0), time: Timestamp(5) },
        Command::Abort { gid: gid(1, 0) },
        substitute(1),
        substitute(2),
        Command::Abort { gid: gid(3, 0) },
        Command::Prune { gid: gid(3, 0), known: 0 },
        Command::Prune { gid: gid(1, 0), known: 0 },
        Command::Commit { gid: gid(2, 0), time: Timestamp(6) },
    ];
    let json = serde_json::to_string(&batch).unwrap();
    let mut log = DecisionLog::default();
    assert!(log.apply(&serde_json::from_str::<Vec<Command>>(&json).unwrap()));
    let mut log: DecisionLog = serde_json::from_str(&serde_json::to_string(&log).unwrap()).unwrap();
    assert!(!log.apply(&batch));
    let commit = Commit { time: Timestamp(5), substitutes: vec![node_id(1)] };
    assert_eq!(log.status(&gid(1, 0)), Status::Committed(&commit));
    assert_eq!([2, 3].map(|time| log.status(&gid(time, 0))), [Status::Expired; 2]);
    assert_eq!([gid(4, 0), gid(2, 1)].map(|gid| log.status(&gid)), [Status::Undecided; 2]);
}

#[test]
fn pruning_expires_neither_recent_nor_prepared_transactions() {
    let oldest_undecided = [(node_id(1), Timestamp(3))].into();
    let sweep = Sweep { horizon: Timestamp(6), oldest_undecided, ..Sweep::default() };
    let is_kept = |gid| sweep.decide(&gid, Status::Aborted, |_| false) == Pruning::Keep;
    let gids = [gid(5, 0), gid(6, 0), gid(2, 1), gid(3, 1)];
    assert_eq!(gids.map(is_kept), [false, true, false, true]);
}

#[test]
fn pruning_waits_for_a_member_only_while_it_is_up() {
    let commit = Commit { time: Timestamp(1), substitutes: vec![] };
    let is_kept = |up: &[usize]| {
        let (voters, up) =
            ([0, 1, 2].map(node_id).into(), up.iter().copied().map(node_id).collect());
        let sweep = Sweep { horizon: Timestamp(6), voters, up, ..Sweep::default() };
        sweep.decide(&gid(1, 0), Status::Committed(&commit), |n| n != node_id(2)) == Pruning::Keep
    };
    assert!(is_kept(&[0, 1, 2]) && !is_kept(&[0, 1]));
}

#[test]
fn commit_becomes_an_abort_when_its_condition_fails() {
    let register = |n, incarnation| state::Command::RegisterMember {
        node: node_id(n),
        uuid: String::new(),
        incarnation: Incarnation(incarnation),
        addresses: Addresses::default(),
        system_identifier: String::new(),
        postgres_version: 0,
    };
    let primary =
        |n, epoch| state::Command::SetPrimary { node: node_id(n), expected: Epoch(epoch) };
    let mut before = ClusterState::default();
    for command in [register(0, 1), register(1, 1), primary(0, 0)] {
        before.apply(&command);
    }
    let commits = |origin, epoch: Option<u64>, changes: &[state::Command]| {
        let mut after = before.clone();
        for change in changes {
            assert_eq!(after.apply(change), state::Outcome::Applied);
        }
        let command = Command::Commit { gid: gid(1, origin), time: Timestamp(2) };
        let condition =
            Some(Condition { voters: voters(&before), epoch: epoch.map(Epoch), shard_version: 0 });
        let result = Proposal { command: command.clone(), condition }.into_command(&after);
        assert!(result == command || result == Command::Abort { gid: gid(1, origin) });
        result == command
    };
    assert!(commits(0, Some(1), &[]) && commits(1, None, &[primary(1, 1)]));
    assert!(!commits(1, Some(1), &[]), "the origin is not the primary");
    assert!(!commits(0, Some(1), &[primary(1, 1), primary(0, 2)]), "the epoch has passed");
    assert!(!commits(0, None, &[register(2, 1)]) && !commits(0, None, &[register(1, 2)]));
}

#[test]
fn every_participant_needs_its_quorum() {
    let participants = vec![
        Participant { voters: [0, 1, 2].map(node_id).into(), scope: Scope::Majority },
        Participant { voters: [1, 3].map(node_id).into(), scope: Scope::All },
    ];
    let now = Timestamp(9);
    let (mut coordinator, requests) = Coordinator::start(now, gid(1, 0), participants, &[]);
    assert_eq!(requests, [1, 3].map(|n| Effect::RequestVote(node_id(n))));
    assert_eq!(coordinator.step(now, Event::Delayed), [Effect::RequestVote(node_id(2))]);
    for (n, vote) in [(1, Vote::Yes), (1, Vote::Yes), (2, Vote::No), (4, Vote::Yes)] {
        assert_eq!(coordinator.step(now, Event::Voted(node_id(n), vote)), []);
    }
    assert_eq!(
        coordinator.clone().step(now, Event::Voted(node_id(3), Vote::No)),
        [Effect::Propose(Command::Abort { gid: gid(1, 0) }), Effect::Respond(Response::Aborted)]
    );
    assert_eq!(
        coordinator.step(now, Event::Voted(node_id(3), Vote::Yes)),
        [Effect::Propose(Command::Commit { gid: gid(1, 0), time: now })]
    );
}

/// Of five nodes, node 0 is the origin and node 1 owns a written shard.
fn start_on_five_nodes(preferred: &[usize]) -> (Coordinator, Vec<Effect>) {
    let participants = vec![
        Participant { voters: (0..5).map(node_id).collect(), scope: Scope::Majority },
        Participant { voters: [node_id(1)].into(), scope: Scope::All },
    ];
    let preferred: Vec<_> = preferred.iter().copied().map(node_id).collect();
    Coordinator::start(Timestamp(9), gid(1, 0), participants, &preferred)
}

#[test]
fn only_required_voters_are_asked_until_one_refuses() {
    let request = |n| Effect::RequestVote(node_id(n));
    assert_eq!(start_on_five_nodes(&[1, 7]).1, [1, 2, 3, 4].map(request));
    let (mut coordinator, requests) = start_on_five_nodes(&[7, 4, 2]);
    assert_eq!(requests, [1, 4].map(request));
    let refusal = Event::Voted(node_id(4), Vote::No);
    assert_eq!(coordinator.step(Timestamp(9), refusal), [2, 3].map(request));
    assert_eq!(coordinator.step(Timestamp(9), Event::Delayed), []);
}

#[test]
fn responsive_voters_are_preferred_in_rotation_between_surveys() {
    let (mut rotation, [b, c]) = (VoterRotation::default(), [1, 2].map(node_id));
    assert_eq!((rotation.preferred(0), rotation.delay_ms()), (vec![], 10));
    rotation.record_survey(vec![b, c]);
    let first = [1, 2, 1000, 1001].map(|now_ms| rotation.preferred(now_ms).first().copied());
    assert_eq!(first, [Some(c), Some(b), None, Some(c)]);
    (0..9).for_each(|_| rotation.record_duration(u64::MAX));
    assert_eq!(rotation.delay_ms(), 250);
}

/// The survivors cannot know whether the owner voted, so the votes alone must not commit the transaction.
#[test]
fn survivors_decide_without_the_origin_and_a_required_owner() {
    let (gid, now, (mut coordinator, _)) = (gid(1, 0), Timestamp(9), start_on_five_nodes(&[2]));
    coordinator.step(now, Event::Voted(node_id(2), Vote::Yes));
    let effects = coordinator.step(now, Event::Voted(node_id(1), Vote::Yes));
    let [Effect::Propose(commit)] = &effects[..] else {
        panic!("a response before the decision: {effects:?}")
    };
    for (recorded, expected) in [
        (vec![], branch::Effect::RollbackPrepared),
        (vec![commit.clone()], branch::Effect::Publish(now)),
    ] {
        let (mut log, mut survivor) = (DecisionLog::default(), Branch::recover(true, false));
        let mut step = |log: &DecisionLog, event| {
            survivor.step(
                &branch::Context { here: node_id(2), gid: &gid, status: log.status(&gid) },
                event,
            )
        };
        log.apply(&recorded);
        let effects = step(&log, branch::Event::Timeout);
        let [branch::Effect::Propose(resolution)] = &effects[..] else { panic!("{effects:?}") };
        log.apply(&[resolution.clone(), commit.clone()]);
        assert_eq!(step(&log, branch::Event::LogChanged), [expected]);
    }
}

#[test]
fn apply_worker_wounds_an_older_rival() {
    let (older, committed) = (gid(1, 0), gid(2, 1));
    let context = branch::Context { here: node_id(0), gid: &committed, status: Status::Undecided };
    let mut branch = Branch::default();
    assert_eq!(branch.offer_copy(), branch::CopyAction::Apply);
    let effects = branch.step(&context, branch::Event::BlockedBy(&older));
    assert_eq!(effects, [branch::Effect::Propose(Command::Abort { gid: older })]);
}
