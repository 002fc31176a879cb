//! Tests of the job table and of the assignment of steps.
#![allow(clippy::unwrap_used)]

use super::*;
use crate::ids::{Epoch, Incarnation};
use crate::state::{Addresses, ClusterState, Command};

fn node(number: u16) -> NodeId {
    NodeId::new(number).unwrap()
}

/// Three members, of which node 2 is the primary.
fn cluster() -> ClusterState {
    let mut state = ClusterState::default();
    for number in 1..=3 {
        state.apply(&Command::RegisterMember {
            node: node(number),
            uuid: number.to_string(),
            incarnation: Incarnation::FIRST,
            addresses: Addresses::default(),
            system_identifier: String::new(),
            postgres_version: 0,
        });
    }
    state.apply(&Command::SetPrimary { node: node(2), expected: Epoch(0) });
    state
}

fn availability(running: &[u16], lost: &[u16]) -> Availability {
    let set = |numbers: &[u16]| numbers.iter().copied().map(node).collect();
    Availability { running: set(running), lost: set(lost) }
}

fn definition(placements: &[Placement]) -> Definition {
    let step = |&placement| Step { name: "step".to_owned(), placement };
    Definition {
        kind: "test".to_owned(),
        title: String::new(),
        database: None,
        queue: None,
        parameters: String::new(),
        steps: placements.iter().map(step).collect(),
    }
}

fn apply(table: &mut JobTable, id: &str, action: Action) -> Result<bool, Refusal> {
    let before = table.clone();
    let result = table.apply(&Change { id: id.to_owned(), at: Timestamp(1), action });
    assert_eq!(result == Ok(true), *table != before, "{result:?}");
    result
}

fn table_with(placements: &[Placement]) -> JobTable {
    let mut table = JobTable::default();
    apply(&mut table, "a", Action::Submit(definition(placements))).unwrap();
    table
}

/// Applies plans until nothing is due, and returns the state and the node of job `a`.
fn schedule(table: &mut JobTable, running: &[u16], lost: &[u16]) -> (State, Option<u16>) {
    while let Some((id, action)) = plan(table, &cluster(), &availability(running, lost)).pop() {
        apply(table, &id, action).unwrap();
    }
    let job = table.get("a").unwrap();
    (job.state, job.node.map(NodeId::get))
}

fn end(table: &mut JobTable, id: &str, ending: Ending) -> State {
    let expected = table.get(id).unwrap().attempt();
    apply(table, id, Action::End { expected, ending, message: String::new() }).unwrap();
    table.get(id).unwrap().state
}

#[test]
fn submission_is_idempotent_and_validated() {
    let mut table = table_with(&[Placement::Any]);
    let mut submit = |id: &str, definition| apply(&mut table, id, Action::Submit(definition));
    let one = || definition(&[Placement::Any]);
    assert_eq!(submit("a", one()), Ok(false));
    assert_eq!(submit("a", definition(&[Placement::Any; 2])), Err(Refusal::Duplicate("a".into())));
    for id in ["", "a/b", "é", &"x".repeat(65)] {
        assert_eq!(submit(id, one()), Err(Refusal::InvalidId));
    }
    let large = Definition { parameters: "x".repeat(DEFINITION_BYTES_MAX), ..one() };
    for invalid in [definition(&[]), definition(&[Placement::Any; STEPS_MAX + 1]), large] {
        assert_eq!(submit("b", invalid), Err(Refusal::InvalidSize));
    }
    for number in 1..UNFINISHED_MAX {
        assert_eq!(submit(&number.to_string(), one()), Ok(true));
    }
    assert_eq!(submit("b", one()), Err(Refusal::Full));
}

#[test]
fn step_moves_from_a_lost_node_and_fences_its_result() {
    let mut table = table_with(&[Placement::Any]);
    assert_eq!(schedule(&mut table, &[1, 2, 3], &[]), (State::Running, Some(2)));
    let expected = table.get("a").unwrap().attempt();
    let checkpoint = |data: &str| Action::Checkpoint { expected, data: data.to_owned() };
    assert_eq!(apply(&mut table, "a", checkpoint("saved")), Ok(true));
    assert_eq!(schedule(&mut table, &[1, 3], &[]), (State::Running, Some(2)));
    assert_eq!(schedule(&mut table, &[1, 3], &[2]), (State::Running, Some(1)));
    assert_eq!(schedule(&mut table, &[1, 2, 3], &[]), (State::Running, Some(1)));
    let late = Action::End { expected, ending: Ending::Failed, message: String::new() };
    for stale in [late, checkpoint("late"), Action::Assign { expected, node: node(3) }] {
        assert_eq!(apply(&mut table, "a", stale), Err(Refusal::Stale("a".into())));
    }
    assert_eq!(table.get("a").unwrap().checkpoint.as_deref(), Some("saved"));
    assert_eq!(end(&mut table, "a", Ending::Succeeded), State::Succeeded);
}

#[test]
fn placement_decides_whether_a_lost_node_is_awaited() {
    let steps =
        [Placement::NodeIfRunning(node(3)), Placement::Node(node(9)), Placement::Node(node(3))];
    let mut table = table_with(&steps);
    assert_eq!(schedule(&mut table, &[1, 2], &[]), (State::Queued, None));
    assert_eq!(schedule(&mut table, &[1, 2], &[3]), (State::Running, None));
    let endings: Vec<_> = table.get("a").unwrap().results.iter().map(|r| r.ending).collect();
    assert_eq!(endings, [Ending::Skipped; 2]);
    assert_eq!(schedule(&mut table, &[1, 2, 3], &[]), (State::Running, Some(3)));
    assert_eq!(schedule(&mut table, &[1, 2], &[3]), (State::Running, Some(3)));
    apply(&mut table, "a", Action::Cancel).unwrap();
    assert_eq!(schedule(&mut table, &[1, 2], &[3]), (State::Cancelled, None));
}

#[test]
fn jobs_of_a_queue_run_in_order_and_a_failure_ends_a_job() {
    let mut table = JobTable::default();
    let queued = Definition { queue: Some("q".into()), ..definition(&[Placement::Any; 2]) };
    for id in ["z", "a"] {
        apply(&mut table, id, Action::Submit(queued.clone())).unwrap();
    }
    assert_eq!(schedule(&mut table, &[1], &[]), (State::Queued, None));
    assert_eq!(end(&mut table, "z", Ending::Failed), State::Failed);
    assert_eq!(schedule(&mut table, &[1], &[]), (State::Running, Some(1)));
}

#[test]
fn cancellation_waits_for_the_running_step() {
    let mut table = table_with(&[Placement::Any]);
    assert_eq!(apply(&mut table, "a", Action::Cancel), Ok(true));
    assert_eq!(apply(&mut table, "a", Action::Cancel), Ok(false));
    assert_eq!(schedule(&mut table, &[1], &[]), (State::Cancelled, None));
    assert_eq!(apply(&mut table, "b", Action::Cancel), Err(Refusal::Unknown("b".into())));

    for (steps, state) in [(2, State::Cancelled), (1, State::Succeeded)] {
        table = table_with(&vec![Placement::Any; steps]);
        schedule(&mut table, &[1], &[]);
        apply(&mut table, "a", Action::Cancel).unwrap();
        assert_eq!(schedule(&mut table, &[3], &[1]), (State::Cancelling, Some(3)));
        assert_eq!(end(&mut table, "a", Ending::Succeeded), state);
    }
    assert_eq!(apply(&mut table, "a", Action::Cancel), Err(Refusal::Finished("a".into())));
}

#[test]
fn finished_jobs_and_messages_are_limited() {
    let mut table = table_with(&[Placement::Any]);
    for number in 0..=FINISHED_MAX {
        let id = number.to_string();
        apply(&mut table, &id, Action::Submit(definition(&[Placement::Any]))).unwrap();
        end(&mut table, &id, Ending::Succeeded);
    }
    assert!(table.get("0").is_none() && table.get("1").is_some());
    let (expected, message) = (Attempt::default(), "€".repeat(MESSAGE_BYTES_MAX));
    apply(&mut table, "a", Action::End { expected, ending: Ending::Failed, message }).unwrap();
    assert_eq!(table.get("a").unwrap().results[0].message, "€".repeat(MESSAGE_BYTES_MAX / 3));
    assert_eq!(table.all().count(), FINISHED_MAX);
}
