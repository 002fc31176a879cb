//! Two nodes take snapshots at a consistent cut, while other owners continue to commit. Both snapshots must contain the
//! same transactions, including those acknowledged before the query, or the query must fail.

use super::explore::{Steps, violations};

/// Each transaction is one bit. Node 0 commits this global transaction, for which node 1 votes after applying `FIRST`.
const GLOBAL: u8 = 1;
/// Two other owners commit these, and the second depends on the first.
const FIRST: u8 = 2;
const SECOND: u8 = 4;
/// Node 1 commits this one as a substitute publisher.
const SUBSTITUTED: u8 = 8;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Shortcut {
    None,
    NoRound,
    NoGate,
    NoPause,
    OnlyVisiblePositions,
    PauseBeforeGate,
    CountBeforeDependencies,
    IgnoreSubstitute,
    IgnoreExpiry,
}

#[derive(Clone, Copy)]
enum Command {
    Start,
    CatchUp,
    Hold,
    Pause(usize),
    Snapshot(usize),
    Release(usize),
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Node {
    started: u8,
    visible: u8,
    is_paused: bool,
    has_left_cut: bool,
    snapshot: u8,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct State {
    nodes: [Node; 2],
    committed: u8,
    is_prepared: bool,
    is_held: bool,
    command: usize,
    required: u8,
    cut: u8,
    has_failed: bool,
}

fn model(shortcut: Shortcut, s: State, steps: &mut Steps<State>) {
    use Command::{CatchUp, Hold, Pause, Release, Snapshot, Start};
    let mut commands = [
        Start,
        CatchUp,
        Hold,
        Pause(0),
        Pause(1),
        Snapshot(1),
        Release(1),
        Snapshot(0),
        Release(0),
    ];
    if shortcut == Shortcut::PauseBeforeGate {
        commands[2..5].rotate_left(1);
    }
    let Some(command) = commands.get(s.command).filter(|_| !s.has_failed) else {
        let [local, source] = s.nodes.map(|node| node.snapshot);
        steps.forbid(!s.has_failed && local != source, "torn read");
        return steps.forbid(!s.has_failed && s.required & !local != 0, "stale read");
    };
    let is_ready = match *command {
        CatchUp => s.required & !s.nodes[0].visible == 0 || shortcut == Shortcut::NoRound,
        Hold => !s.is_prepared,
        Snapshot(node) => s.cut & !s.nodes[node].visible == 0,
        Start | Pause(_) | Release(_) => true,
    };
    steps.when(is_ready, |s| execute(shortcut, *command, s));
    replicate(shortcut, s, steps);
    steps.require_progress(false);
    for node in 0..2 {
        steps.when(s.nodes[node].is_paused, |s| {
            s.nodes[node].is_paused = false;
            s.nodes[node].has_left_cut |= shortcut != Shortcut::IgnoreExpiry;
        });
    }
}

fn execute(shortcut: Shortcut, command: Command, s: &mut State) {
    s.command += 1;
    match command {
        Command::Start => s.required = s.committed,
        Command::CatchUp => {}
        Command::Hold => s.is_held = shortcut != Shortcut::NoGate,
        Command::Pause(node) => {
            let node = &mut s.nodes[node];
            node.is_paused = true;
            s.cut |= node.visible
                | if shortcut == Shortcut::OnlyVisiblePositions { 0 } else { node.started };
        }
        Command::Snapshot(node) => s.nodes[node].snapshot = s.nodes[node].visible,
        Command::Release(node) => {
            (s.has_failed, s.nodes[node].is_paused) = (s.nodes[node].has_left_cut, false)
        }
    }
}

fn replicate(shortcut: Shortcut, s: State, steps: &mut Steps<State>) {
    steps.when(true, |s| s.committed |= if s.committed & FIRST == 0 { FIRST } else { SECOND });
    steps.when(s.committed & GLOBAL == 0 && !s.is_held, |s| s.is_prepared = true);
    steps.when(s.is_prepared && s.nodes[1].visible & FIRST != 0, |s| {
        (s.is_prepared, s.committed) = (false, s.committed | GLOBAL);
        s.nodes[0].visible |= GLOBAL;
    });
    steps.when(s.committed & SUBSTITUTED == 0, |s| {
        s.committed |= SUBSTITUTED;
        s.nodes[1].visible |= SUBSTITUTED;
        s.nodes[1].has_left_cut |= s.nodes[1].is_paused && shortcut != Shortcut::IgnoreSubstitute;
    });
    for (number, node) in s.nodes.into_iter().enumerate() {
        let limit =
            if node.is_paused && shortcut != Shortcut::NoPause { s.cut } else { s.committed };
        for transaction in [GLOBAL, FIRST, SECOND, SUBSTITUTED] {
            let is_deliverable = transaction != SECOND || node.visible & FIRST != 0;
            let counts = is_deliverable || shortcut == Shortcut::CountBeforeDependencies;
            steps.when(counts, |s| s.nodes[number].started |= transaction & limit & !node.visible);
            steps.when(is_deliverable, |s| s.nodes[number].visible |= transaction & node.started);
        }
    }
}

#[test]
fn snapshots_at_a_consistent_cut_agree_and_every_protocol_rule_is_necessary() {
    assert_eq!(violations(|s, steps| model(Shortcut::None, s, steps)), [""; 0]);
    for (shortcut, violation) in [
        (Shortcut::NoRound, "stale read"),
        (Shortcut::NoGate, "torn read"),
        (Shortcut::NoPause, "torn read"),
        (Shortcut::OnlyVisiblePositions, "torn read"),
        (Shortcut::PauseBeforeGate, "deadlock"),
        (Shortcut::CountBeforeDependencies, "deadlock"),
        (Shortcut::IgnoreSubstitute, "torn read"),
        (Shortcut::IgnoreExpiry, "torn read"),
    ] {
        assert!(
            violations(|s, steps| model(shortcut, s, steps)).contains(&violation),
            "{shortcut:?}"
        );
    }
}
