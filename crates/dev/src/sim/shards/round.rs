//! Owner B commits two transactions that owner A does not store. A transaction on A queries B's position and commits,
//! and node C applies all three. C must never show A's transaction without those acknowledged before it started.

use super::explore::{Steps, violations};

#[derive(Clone, Copy, Debug, PartialEq)]
enum Shortcut {
    None,
    PositionFromMemory,
    PositionFromFlushedWal,
    PushedPosition,
    CommitWithoutWait,
    SkipInMemory,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Class {
    Off,
    Local,
    Quorum,
}

/// Positions count B's transactions.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct State {
    written: u8,
    flushed: u8,
    decoded: u8,
    acknowledged: u8,
    pushed: u8,
    /// The position up to which A's apply worker has skipped, and the progress that A's WAL records.
    skipped: u8,
    progress: u8,
    /// The acknowledged position when A's transaction started.
    required: Option<u8>,
    /// The position up to which B decodes before it responds.
    sampled: Option<u8>,
    target: Option<u8>,
    vector: Option<u8>,
    on_c: u8,
}

fn model(shortcut: Shortcut, class: Class, s: State, steps: &mut Steps<State>) {
    let durable = match class {
        Class::Off => s.written,
        Class::Local => s.flushed,
        Class::Quorum => s.decoded,
    };
    steps.when(s.written < 2, |s| s.written += 1);
    steps.when(s.flushed < s.written, |s| s.flushed += 1);
    steps.when(s.decoded < s.flushed, |s| s.decoded += 1);
    steps.when(s.acknowledged < durable, |s| s.acknowledged += 1);
    steps.when(true, |s| s.pushed = s.decoded);
    steps.when(s.skipped < s.decoded, |s| s.skipped += 1);
    steps.when(true, |s| s.progress = s.skipped);
    steps.when(s.on_c < s.decoded, |s| s.on_c += 1);

    steps.when(s.required.is_none(), |s| s.required = Some(s.acknowledged));
    let must_flush = s.acknowledged > s.decoded;
    steps.when(s.required.is_some() && s.sampled.is_none(), |s| {
        s.sampled = Some(match shortcut {
            Shortcut::PositionFromFlushedWal => s.flushed,
            _ if shortcut == Shortcut::PositionFromMemory || !must_flush => 0,
            _ => s.written,
        });
    });
    steps.when(s.target.is_none() && s.sampled.is_some_and(|it| it <= s.decoded), |s| {
        s.target = Some(if shortcut == Shortcut::PushedPosition { s.pushed } else { s.decoded });
    });
    let applied = if shortcut == Shortcut::SkipInMemory { s.skipped } else { s.progress };
    let has_waited =
        s.target.is_some_and(|it| it <= applied) || shortcut == Shortcut::CommitWithoutWait;
    steps.when(s.required.is_some() && s.vector.is_none() && has_waited, |s| {
        s.vector = Some(s.progress)
    });

    steps.forbid(s.vector.is_some_and(|it| it <= s.on_c) && s.required > Some(s.on_c), "order");
    steps.forbid(class == Class::Quorum && must_flush, "flush");
    steps.require_progress(s.vector.is_some());
}

#[test]
fn a_commit_is_visible_only_after_earlier_commits_and_every_protocol_rule_is_necessary() {
    for class in [Class::Off, Class::Local, Class::Quorum] {
        assert_eq!(
            violations(|s, steps| model(Shortcut::None, class, s, steps)),
            [""; 0],
            "{class:?}"
        );
    }
    for (shortcut, class) in [
        (Shortcut::PositionFromMemory, Class::Local),
        (Shortcut::PositionFromFlushedWal, Class::Off),
        (Shortcut::PushedPosition, Class::Quorum),
        (Shortcut::CommitWithoutWait, Class::Quorum),
        (Shortcut::SkipInMemory, Class::Quorum),
    ] {
        assert_eq!(
            violations(|s, steps| model(shortcut, class, s, steps)),
            ["order"],
            "{shortcut:?}"
        );
    }
}
