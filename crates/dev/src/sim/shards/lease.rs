//! A router obtains a read lease from owner A, while owner B runs DDL and a change that needs A's consent: a global
//! transaction or a move. During the lease, A must show whatever B has acknowledged. Any message can be delayed.

use super::explore::{Steps, violations};

const LEASE: u8 = 2;
const TIME_MAX: u8 = 4;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Shortcut {
    None,
    DdlIgnoresPromise,
    PromiseDuringDdl,
    NoRoundAfterPromise,
    ConsentIgnoresLease,
    GrantDuringVote,
    GrantAfterRevocation,
    LeaseFromReceipt,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
enum Change {
    #[default]
    None,
    Started,
    Permitted,
    Acknowledged,
    Applied,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
enum Request {
    #[default]
    None,
    Sent,
    Promised,
    CaughtUp,
    Recorded,
    Granted,
    Received,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct State {
    now: u8,
    ddl: Change,
    global: Change,
    request: Request,
    sent_at: u8,
    /// When the lease ends for B, for A and for the router.
    promise_end: u8,
    grant_end: u8,
    lease_end: u8,
    is_revoked: bool,
}

fn model(shortcut: Shortcut, s: State, steps: &mut Steps<State>) {
    steps.when(s.now < TIME_MAX, |s| s.now += 1);
    let may_commit = s.now >= s.promise_end || shortcut == Shortcut::DdlIgnoresPromise;
    let may_consent = s.now >= s.grant_end || shortcut == Shortcut::ConsentIgnoresLease;
    steps.when(s.ddl != Change::Started || may_commit, |s| s.ddl = advance(s.ddl));
    steps.when(s.global != Change::Started || may_consent, |s| s.global = advance(s.global));
    steps.when(s.global == Change::Started && s.grant_end > 0, |s| {
        (s.is_revoked, s.lease_end) = (true, 0)
    });
    steps.when(s.is_revoked, |s| s.grant_end = 0);

    match s.request {
        Request::None => steps.when(true, |s| (s.request, s.sent_at) = (Request::Sent, s.now)),
        Request::Sent => {
            let is_locked = matches!(s.ddl, Change::Started | Change::Permitted);
            steps.when(!is_locked || shortcut == Shortcut::PromiseDuringDdl, |s| {
                (s.request, s.promise_end) = (Request::Promised, s.now + LEASE);
            });
        }
        Request::Promised => {
            let is_current = s.ddl != Change::Acknowledged && s.global != Change::Acknowledged;
            steps.when(is_current || shortcut == Shortcut::NoRoundAfterPromise, |s| {
                s.request = Request::CaughtUp
            });
        }
        Request::CaughtUp => {
            steps.when(true, |s| (s.request, s.grant_end) = (Request::Recorded, s.now + LEASE))
        }
        Request::Recorded => {
            let is_quiet = matches!(s.global, Change::None | Change::Applied);
            steps.when(is_quiet || shortcut == Shortcut::GrantDuringVote, |s| {
                s.request = Request::Granted
            });
        }
        Request::Granted => {
            steps.when(!s.is_revoked || shortcut == Shortcut::GrantAfterRevocation, |s| {
                let start = if shortcut == Shortcut::LeaseFromReceipt { s.now } else { s.sent_at };
                (s.request, s.lease_end) = (Request::Received, start + LEASE);
            })
        }
        Request::Received => {}
    }
    steps.forbid(
        s.now < s.lease_end && [s.ddl, s.global].contains(&Change::Acknowledged),
        "stale read",
    );
}

fn advance(change: Change) -> Change {
    match change {
        Change::None => Change::Started,
        Change::Started => Change::Permitted,
        Change::Permitted => Change::Acknowledged,
        Change::Acknowledged | Change::Applied => Change::Applied,
    }
}

#[test]
fn reads_under_a_lease_are_never_stale_and_every_protocol_rule_is_necessary() {
    assert_eq!(violations(|s, steps| model(Shortcut::None, s, steps)), [""; 0]);
    for shortcut in [
        Shortcut::DdlIgnoresPromise,
        Shortcut::PromiseDuringDdl,
        Shortcut::NoRoundAfterPromise,
        Shortcut::ConsentIgnoresLease,
        Shortcut::GrantDuringVote,
        Shortcut::GrantAfterRevocation,
        Shortcut::LeaseFromReceipt,
    ] {
        assert_eq!(
            violations(|s, steps| model(shortcut, s, steps)),
            ["stale read"],
            "{shortcut:?}"
        );
    }
}
