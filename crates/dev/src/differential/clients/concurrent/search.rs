//! A depth-first search for a witness. It has no model of SQL: every candidate runs on the plain server, on new rows.
//!
//! An operation can start once all operations have ended whose responses preceded its request in the history.

use anyhow::{Context as _, Result};

use super::finding::{Anomaly, Finding};
use super::fixture::Fixture;
use super::history::{Outcome, Span};
use super::schedule::{Bindings, SESSIONS};
use super::sessions::Sessions;
use crate::differential::clients::connection::Status;

/// A statement may lock its rows in any order. The plain server scans by key, so these keys produce each order.
const KEY_ORDERS: [[u64; 3]; 6] =
    [[1, 2, 3], [3, 2, 1], [2, 1, 3], [1, 3, 2], [2, 3, 1], [3, 1, 2]];
/// How often the search runs if two statements waited together, because they race when a commit releases both.
const RACE_ROUNDS: usize = 4;
/// The limit for one order of the keys.
const EXECUTIONS_MAX: usize = 1_000;

/// The operations of each session.
pub(super) type Program = [Vec<Operation>; SESSIONS];

#[derive(Clone)]
pub(super) struct Operation {
    /// One request on each line.
    pub(super) request: String,
    pub(super) span: Span,
    pub(super) role: Role,
}

#[derive(Clone)]
pub(super) enum Role {
    /// The operation must have this outcome.
    Compared(Outcome),
    /// The start or the end of an implicit transaction.
    Boundary,
    /// A statement of an aborted attempt, which only takes locks.
    Aborted,
    /// The rollback of an aborted attempt.
    Abort,
}

#[derive(Clone, Copy)]
enum Move {
    /// Sends the session's next operation.
    Start(usize),
    /// Skips to the rollback of the session's aborted attempt.
    Abort(usize),
}

/// One candidate for a witness.
struct Execution<'a, 'b> {
    sessions: &'a mut Sessions<'b>,
    program: &'a Program,
    bindings: Bindings,
    /// The number of operations that have ended in each session.
    positions: [usize; SESSIONS],
    /// The index of each chosen move, and the number of possible moves.
    choices: Vec<(usize, usize)>,
    /// The most statements that waited while the execution could continue.
    waiters_max: usize,
    finding: Option<Finding>,
}

/// Returns `None` if the program has a witness, and otherwise the difference in the execution that came closest.
pub(super) async fn search(
    fixture: &Fixture,
    sessions: &mut Sessions<'_>,
    program: &Program,
) -> Result<Option<Finding>> {
    let mut closest: Option<(usize, Finding)> = None;
    let (mut waiters_max, mut is_exhaustive) = (0_usize, true);
    for (round, keys) in KEY_ORDERS.repeat(RACE_ROUNDS).into_iter().enumerate() {
        let mut path = Some(Vec::<usize>::new());
        for _ in 0..EXECUTIONS_MAX {
            let Some(prefix) = path.take() else { break };
            let mut execution = Execution {
                sessions: &mut *sessions,
                program,
                bindings: Bindings { run: fixture.unique_number(), keys },
                positions: [0; SESSIONS],
                choices: Vec::new(),
                waiters_max,
                finding: None,
            };
            execution.run(&prefix).await?;
            execution.roll_back().await?;
            let Some(finding) = execution.finding.take() else { return Ok(None) };
            let progress: usize = execution.positions.iter().sum();
            if closest.as_ref().is_none_or(|(best, _)| progress > *best) {
                closest = Some((progress, finding));
            }
            waiters_max = execution.waiters_max;
            path = next_path(&execution.choices);
        }
        is_exhaustive &= path.is_none();
        let has_tried_all_orders = round + 1 >= KEY_ORDERS.len();
        if waiters_max == 0 || (has_tried_all_orders && (waiters_max == 1 || !is_exhaustive)) {
            break;
        }
    }
    Ok(closest.map(|(_, finding)| match is_exhaustive {
        true => finding,
        false => Finding { anomaly: Anomaly::Undecided, ..finding },
    }))
}

/// Whether the response depends on the locks of uncommitted transactions.
pub(super) fn observes_locks(request: &str) -> bool {
    request.contains("skip locked") || request.contains("nowait")
}

/// Advances the last choice that has an untried alternative.
fn next_path(choices: &[(usize, usize)]) -> Option<Vec<usize>> {
    let last = choices.iter().rposition(|(chosen, count)| chosen + 1 < *count)?;
    let mut path: Vec<usize> = choices[..=last].iter().map(|(chosen, _)| *chosen).collect();
    path[last] += 1;
    Some(path)
}

impl<'a> Execution<'a, '_> {
    /// Makes the choices of `prefix`, and then always the first, until the program ends or differs.
    async fn run(&mut self, prefix: &[usize]) -> Result<()> {
        while self.finding.is_none() {
            let heads = self.heads();
            let earliest = heads.iter().copied().min_by_key(|(_, head)| head.span.received);
            let Some((session, due)) = earliest else { break };
            let moves = self.moves(&heads, due.span.received);
            if moves.is_empty() {
                let detail = format!("{}: {}", session + 1, due.request);
                self.finding = Some(Finding { anomaly: Anomaly::MissingWait, detail });
                break;
            }
            self.waiters_max = self.waiters_max.max(self.sessions.pending_count());
            let chosen = prefix.get(self.choices.len()).copied().unwrap_or(0);
            self.choices.push((chosen, moves.len()));
            // After a race, the same prefix can lead to fewer moves.
            match moves[chosen.min(moves.len() - 1)] {
                Move::Start(session) => self.start(session).await?,
                Move::Abort(session) => self.abort(session).await?,
            }
        }
        Ok(())
    }

    /// Returns the session's first operation that has not ended.
    fn head(&self, session: usize) -> Option<&'a Operation> {
        let program: &'a Program = self.program;
        program[session].get(self.positions[session])
    }

    /// Returns each session's next operation. The history's order is tried first, because it is usually a witness.
    fn heads(&self) -> Vec<(usize, &'a Operation)> {
        let mut heads: Vec<(usize, &'a Operation)> =
            (0..SESSIONS).filter_map(|session| Some((session, self.head(session)?))).collect();
        heads.sort_by_key(|(_, head)| head.span.sent);
        heads
    }

    fn moves(&self, heads: &[(usize, &Operation)], deadline: usize) -> Vec<Move> {
        let (mut starts, mut aborts) = (Vec::new(), Vec::new());
        // An early abort can be postponed until a statement encounters the attempt's locks.
        let mut locks_matter = self.sessions.pending_count() > 0;
        for &(session, head) in heads {
            let can_start = !self.sessions.is_pending(session) && head.span.sent < deadline;
            if can_start && head.request.starts_with("begin") && !head.request.contains('\n') {
                // BEGIN commutes with the operations of other sessions.
                return vec![Move::Start(session)];
            }
            if can_start {
                starts.push(Move::Start(session));
                locks_matter |= observes_locks(&head.request);
            }
            let can_abort = match head.role {
                Role::Aborted => self.sessions.status(session) != Some(Status::Idle),
                Role::Abort => !can_start,
                Role::Compared(_) | Role::Boundary => false,
            };
            aborts.extend(can_abort.then_some(Move::Abort(session)));
        }
        if locks_matter {
            starts.append(&mut aborts);
        }
        starts
    }

    async fn start(&mut self, session: usize) -> Result<()> {
        let head = self.head(session).context("the session has ended")?;
        self.sessions.send(session, &head.request, self.bindings)?;
        while self.sessions.pending_count() > 0 {
            let waiters = self.sessions.pending_count();
            let Some(response) = self.sessions.receive_unless_blocked(waiters).await? else {
                break;
            };
            self.compare(response);
        }
        Ok(())
    }

    async fn abort(&mut self, session: usize) -> Result<()> {
        if self.sessions.is_pending(session) {
            self.sessions.cancel(session).await?;
        }
        while self.sessions.is_pending(session) {
            let response = self.sessions.receive().await?;
            self.compare(response);
        }
        while self.head(session).is_some_and(|head| matches!(head.role, Role::Aborted)) {
            self.positions[session] += 1;
        }
        self.start(session).await
    }

    fn compare(&mut self, (session, plain): (usize, Outcome)) {
        let head = self.head(session);
        self.positions[session] += 1;
        let Some(Operation { request, role: Role::Compared(recorded), .. }) = head else { return };
        let anomaly = if plain.sqlstate != recorded.sqlstate {
            let (expected, actual) = (plain.sqlstate.clone(), recorded.sqlstate.clone());
            Anomaly::WrongSqlstate { expected, actual }
        } else if plain.results != recorded.results {
            Anomaly::WrongResult
        } else {
            return;
        };
        let detail =
            format!("{}: {request}\nreturned: {recorded}\nplain server: {plain}", session + 1);
        self.finding.get_or_insert(Finding { anomaly, detail });
    }

    async fn roll_back(&mut self) -> Result<()> {
        for session in 0..SESSIONS {
            if self.sessions.is_pending(session) {
                self.sessions.cancel(session).await?;
            }
        }
        loop {
            for session in 0..SESSIONS {
                if self.sessions.status(session).is_some_and(|status| status != Status::Idle) {
                    self.sessions.send(session, "rollback", self.bindings)?;
                }
            }
            if self.sessions.pending_count() == 0 {
                return Ok(());
            }
            self.sessions.receive().await?;
        }
    }
}
