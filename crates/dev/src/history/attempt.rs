//! Runs one transaction, and interprets the responses as an application would.

use std::fmt::Write as _;

use super::plan::{Form, Plan, Statement};
use super::record::{Isolation, Number, Operation, Outcome, Read, Time, Transaction};
use super::session::{Response, Session, array_elements, node_id};

/// The words with which the router promises that the unanswered requests of an ended session have not committed.
const NO_EFFECT: &str = "no request without a response has taken effect";

/// A transaction, with the responses to the requests that were sent.
pub(super) struct Attempt {
    pub(super) plan: Plan,
    pub(super) responses: Vec<Response>,
    pub(super) ended_at: Time,
    /// Whether a cancel request was sent.
    pub(super) is_canceled: bool,
}

impl Attempt {
    /// Runs the plan. The session can be left in a transaction block.
    pub(super) async fn run(plan: Plan, session: &mut Session) -> Self {
        let token = session.cancel_token();
        let (responses, ended_at, is_canceled) = {
            let mut sending = std::pin::pin!(async { (send(&plan, session).await, Time::now()) });
            let finished = match plan.cancel_after {
                Some(delay) => tokio::time::timeout(delay, &mut sending).await.ok(),
                None => Some((&mut sending).await),
            };
            let is_canceled = finished.is_none();
            let (responses, ended_at) = match finished {
                Some(finished) => finished,
                // As in libpq, the next transaction starts only after the cancel request has been processed.
                None => tokio::join!(sending, token.cancel()).0,
            };
            (responses, ended_at, is_canceled)
        };
        Self { plan, responses, ended_at, is_canceled }
    }

    /// The response to the request that commits, if it was sent while the transaction could still commit.
    pub(super) fn commit(&self) -> Option<&Response> {
        let (last, earlier) = self.responses.split_last()?;
        let has_failed = earlier.iter().enumerate().any(|(index, response)| {
            // No rollback to a savepoint recovers from the end of the session.
            let is_fatal = response.error.as_ref().is_some_and(|error| error.is_fatal());
            (is_fatal || !self.plan.is_undone(index))
                && error_outcome(response) == Some(Outcome::Failed)
        });
        let is_sent = self.responses.len() == self.plan.requests().len()
            && !matches!(self.plan.statements.last(), Some(Statement::Rollback));
        (is_sent && (!has_failed || last_tag(last) == Some("COMMIT"))).then_some(last)
    }

    pub(super) fn outcome(&self) -> Outcome {
        let Some(response) = self.commit() else { return Outcome::Failed };
        if let Some(outcome) = error_outcome(response) {
            return outcome;
        }
        match (last_tag(response), self.plan.statements.last()) {
            (Some("COMMIT"), _) => Outcome::Committed,
            // Without BEGIN, the commit follows the last tag.
            _ if !response.is_success() => Outcome::Disconnected,
            (_, Some(Statement::Commit)) => Outcome::Failed,
            _ => Outcome::Committed,
        }
    }

    /// The entry for the history. `reads_primary` states whether the endpoint runs all reads on the primary.
    pub(super) fn record(&self, client: &str, reads_primary: bool) -> Transaction {
        let Plan { form, protocol, isolation, .. } = self.plan;
        let canceled = if self.is_canceled { ", canceled" } else { "" };
        let mut transcript = format!("{client}, {form:?}, {protocol:?}{canceled}:");
        let started_at = self.responses.first().map_or(self.ended_at, |first| first.sent_at);
        let (mut operations, mut snapshot_after) = (Vec::new(), started_at);
        for (request, response) in self.plan.requests().zip(&self.responses) {
            if isolation == Isolation::ReadCommitted {
                snapshot_after = response.sent_at;
            }
            for (index, statement) in request.iter().enumerate() {
                let result = response.results.get(index);
                let _ = write!(transcript, " {}", statement.label());
                if let Statement::Append(_, append) = statement {
                    operations.push(Operation::Append(*append));
                }
                if let (Statement::Read(key), Some((_, columns))) = (statement, result)
                    && response.is_success()
                {
                    let (numbers, node) = parse_list(columns);
                    let _ = write!(transcript, " = {numbers:?} on node {}", node.unwrap_or(0));
                    let (key, primary) = (*key, node.filter(|_| reads_primary));
                    let read = Read { key, numbers, started_at: snapshot_after, primary };
                    operations.push(Operation::Read(read));
                } else if let Some((tag, _)) = result {
                    let _ = write!(transcript, " = {tag}");
                }
                transcript.push(';');
            }
            if let Some(error) = &response.error {
                let _ =
                    write!(transcript, " {} {} {}", error.severity, error.sqlstate, error.message);
            }
            let _ = write!(transcript, " <{}>", response.status.map_or('-', char::from));
        }
        let (ended_at, outcome) = (self.ended_at, self.outcome());
        Transaction { isolation, started_at, ended_at, operations, outcome, transcript }
    }
}

async fn send(plan: &Plan, session: &mut Session) -> Vec<Response> {
    let requests: Vec<_> = plan.requests().collect();
    if plan.form != Form::Block {
        return session.send(plan.protocol, &requests).await;
    }
    let mut responses = Vec::new();
    for (index, request) in requests.into_iter().enumerate() {
        responses.extend(session.send(plan.protocol, &[request]).await);
        if session.status.is_none() || !(responses[index].is_success() || plan.is_undone(index)) {
            break;
        }
    }
    responses
}

/// The meaning of a response's error, unless it only announces the end of the session.
fn error_outcome(response: &Response) -> Option<Outcome> {
    let error = response.error.as_ref()?;
    match error.sqlstate.as_str() {
        "08007" => Some(Outcome::Unknown),
        "40001" => Some(Outcome::Failed),
        _ if error.hint.as_ref().is_some_and(|hint| hint.contains(NO_EFFECT)) => {
            Some(Outcome::Failed)
        }
        _ => (!error.is_fatal()).then_some(Outcome::Failed),
    }
}

fn last_tag(response: &Response) -> Option<&str> {
    response.results.last().map(|(tag, _)| tag.as_str())
}

/// The numbers and the node of a read. A malformed result yields a number that no list has.
fn parse_list(columns: &[String]) -> (Vec<Number>, Option<u16>) {
    let [list, server] = columns else { return (vec![Number::MAX], None) };
    let numbers = array_elements(list).map(|number| number.parse().unwrap_or(Number::MAX));
    (numbers.collect(), node_id(server))
}

#[cfg(test)]
mod tests {
    use synapsedb_pg::wire::backend::ServerError;

    use super::*;
    use crate::history::plan::Statement::{
        Commit, DivideByZero, Rollback, RollbackToSavepoint, Savepoint, Sleep,
    };

    /// Each response lists its tags, errors (`ERROR:code`, `FATAL:code`) and its status (`<I>`).
    fn outcome(form: Form, statements: &[Statement], responses: &[&str]) -> Outcome {
        let parse = |text: &&str| {
            let mut response = Response::default();
            for word in text.split_whitespace() {
                if let Some((severity, sqlstate)) = word.split_once(':') {
                    let (severity, sqlstate) = (severity.to_owned(), sqlstate.to_owned());
                    response.error = Some(ServerError { severity, sqlstate, ..Default::default() });
                } else if let [b'<', status, b'>'] = word.as_bytes() {
                    response.status = Some(*status);
                } else {
                    response.results.push((word.to_owned(), Vec::new()));
                }
            }
            response
        };
        let statements = statements.to_vec();
        let plan = Plan { form, statements, ..Plan::read(0, Isolation::ReadCommitted) };
        let responses = responses.iter().map(parse).collect();
        Attempt { plan, responses, ended_at: Time::now(), is_canceled: false }.outcome()
    }

    #[test]
    fn an_autocommit_statement_commits_only_with_ready_for_query() {
        for (response, expected) in [
            ("SELECT <I>", Outcome::Committed),
            ("SELECT", Outcome::Disconnected),
            ("FATAL:57P01", Outcome::Disconnected),
            ("SELECT ERROR:08007 <I>", Outcome::Unknown),
            ("SELECT ERROR:40001 <I>", Outcome::Failed),
            ("FATAL:40001", Outcome::Failed),
            ("ERROR:57014 <I>", Outcome::Failed),
        ] {
            assert_eq!(outcome(Form::Autocommit, &[Sleep], &[response]), expected, "{response}");
        }
    }

    #[test]
    fn a_block_commits_only_with_the_tag_commit() {
        let cases: [(&[&str], Outcome); 8] = [
            (&["SELECT <T>", "COMMIT <I>"], Outcome::Committed),
            (&["SELECT <T>", "COMMIT"], Outcome::Committed),
            (&["SELECT <T>", "ROLLBACK <I>"], Outcome::Failed),
            (&["SELECT <T>", ""], Outcome::Disconnected),
            (&["", ""], Outcome::Disconnected),
            (&["ERROR:08007 <E>"], Outcome::Failed),
            (&["ERROR:40001 <E>", ""], Outcome::Failed),
            (&["ERROR:40001 <I>", "COMMIT <I>"], Outcome::Committed),
        ];
        for (responses, expected) in cases {
            assert_eq!(
                outcome(Form::Pipeline, &[Sleep, Commit], responses),
                expected,
                "{responses:?}"
            );
        }
        assert_eq!(outcome(Form::Batch, &[Sleep, Rollback], &["ERROR:08007 <I>"]), Outcome::Failed);
        let recovering = [Savepoint, DivideByZero, RollbackToSavepoint, Commit];
        let responses = ["SAVEPOINT <T>", "ERROR:22012 <E>", "ROLLBACK <T>", ""];
        assert_eq!(outcome(Form::Pipeline, &recovering, &responses), Outcome::Disconnected);
        for (error, expected) in
            [("FATAL:40001", Outcome::Failed), ("FATAL:57P01", Outcome::Disconnected)]
        {
            let responses = ["SAVEPOINT <T>", error, "", ""];
            assert_eq!(outcome(Form::Pipeline, &recovering, &responses), expected);
        }
    }
}
