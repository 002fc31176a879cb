//! Finds the statement that fired an event trigger in its query string, given the command tag and the number of times
//! that the trigger has seen that tag.

use pg_query::NodeEnum;
use pg_query::protobuf::{ObjectType, TransactionStmtKind as Control};

use super::{Statement, first_node, parse};

/// The position of a statement in its query string.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StatementPosition {
    /// The n-th statement, from 1, among those that have the reported tag and fired event triggers. Rolled-back
    /// statements do not count, and the count continues if the query string runs again.
    Fired(usize),
    /// The n-th of all statements, from 1.
    Statement(usize),
}

/// The statement that an event trigger reported; `None` if the query string has no matching statement.
pub fn fired<'s>(
    statements: &'s [Statement],
    tag: &str,
    place: StatementPosition,
) -> Option<&'s Statement> {
    let index = match place {
        StatementPosition::Statement(number) => number.checked_sub(1),
        StatementPosition::Fired(number) => {
            let lasting = lasting(statements);
            let alike = lasting.into_iter().filter(|&index| {
                let statement = &statements[index];
                statement.tag == tag && !statement.shared
            });
            let alike: Vec<usize> = alike.collect();
            match alike.len() {
                0 => None,
                count => Some(alike[number.saturating_sub(1) % count]),
            }
        }
    };
    statements.get(index?)
}

/// The statements that no ROLLBACK in the same query string undoes.
fn lasting(statements: &[Statement]) -> Vec<usize> {
    let mut lasting: Vec<usize> = Vec::new();
    // The number of statements at the start of the transaction, and at each of its savepoints.
    let (mut begun, mut savepoints): (usize, Vec<(String, usize)>) = (0, Vec::new());
    for (index, statement) in statements.iter().enumerate() {
        match transaction_control(statement) {
            Some((Control::TransStmtCommit | Control::TransStmtPrepare, _)) => {
                (begun, savepoints) = (lasting.len(), Vec::new())
            }
            Some((Control::TransStmtRollback, _)) => {
                lasting.truncate(begun);
                savepoints.clear();
            }
            Some((Control::TransStmtSavepoint, name)) => savepoints.push((name, lasting.len())),
            Some((Control::TransStmtRelease, name)) => {
                let at = savepoints.iter().rposition(|(known, _)| *known == name);
                savepoints.truncate(at.unwrap_or(0));
            }
            Some((Control::TransStmtRollbackTo, name)) => {
                let at = savepoints.iter().rposition(|(known, _)| *known == name);
                // A savepoint from an earlier query string, which precedes all statements of this one.
                lasting.truncate(at.map_or(begun, |at| savepoints[at].1));
                savepoints.truncate(at.map_or(0, |at| at + 1));
            }
            _ => lasting.push(index),
        }
    }
    lasting
}

/// The kind and the savepoint name of a statement that ends a transaction or uses a savepoint.
fn transaction_control(statement: &Statement) -> Option<(Control, String)> {
    if !matches!(
        statement.tag,
        "COMMIT" | "ROLLBACK" | "SAVEPOINT" | "RELEASE" | "PREPARE TRANSACTION"
    ) {
        return None;
    }
    let node = first_node(parse(&statement.text).ok()??)?;
    let NodeEnum::TransactionStmt(transaction) = node else { return None };
    Some((transaction.kind(), transaction.savepoint_name))
}

/// Whether a statement whose tag has event triggers is about an object for which they do not fire.
pub(super) fn is_shared(node: &NodeEnum) -> bool {
    let kind = match node {
        NodeEnum::GrantStmt(grant) => grant.objtype,
        NodeEnum::CommentStmt(comment) => comment.objtype,
        NodeEnum::SecLabelStmt(label) => label.objtype,
        _ => return false,
    };
    [
        ObjectType::ObjectDatabase,
        ObjectType::ObjectTablespace,
        ObjectType::ObjectRole,
        ObjectType::ObjectParameterAcl,
        ObjectType::ObjectEventTrigger,
    ]
    .iter()
    .any(|shared| *shared as i32 == kind)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn found(sql: &str, tag: &str, place: StatementPosition) -> Option<String> {
        fired(&crate::sql::split(sql).unwrap(), tag, place).map(|statement| statement.text.clone())
    }

    #[test]
    fn rolled_back_statements_do_not_count() {
        for sql in [
            "begin; create table a (); rollback; create table b ()",
            "create table a (); begin; rollback; create table b ()",
            "savepoint s; create table a (); rollback to s; create table b ()",
            "create table a (); rollback to earlier; create table b ()",
            "savepoint s; savepoint t; create table a (); release t; rollback to s; create table b ()",
        ] {
            let text = found(sql, "CREATE TABLE", StatementPosition::Fired(1));
            assert_eq!(text.as_deref(), Some("create table b ()"), "{sql}");
        }
        let kept = "begin; create table a (); commit; begin; rollback; create table b ()";
        let text = found(kept, "CREATE TABLE", StatementPosition::Fired(2));
        assert_eq!(text.as_deref(), Some("create table b ()"));
    }

    #[test]
    fn statements_without_event_triggers_do_not_count() {
        let sql = "grant connect on database d to r; grant select on t to r;
            comment on database d is 'x'; comment on role r is 'y'; comment on table t is 'z'";
        let text = found(sql, "GRANT", StatementPosition::Fired(1));
        assert_eq!(text.as_deref(), Some("grant select on t to r"));
        let text = found(sql, "COMMENT", StatementPosition::Fired(1));
        assert_eq!(text.as_deref(), Some("comment on table t is 'z'"));
    }

    #[test]
    fn counting_wraps_around_when_a_query_string_runs_again() {
        let sql = "create index a on t (i); create index b on t (j);";
        let text = found(sql, "CREATE INDEX", StatementPosition::Fired(4));
        assert_eq!(text.as_deref(), Some("create index b on t (j)"));
        assert_eq!(found(sql, "CREATE TABLE", StatementPosition::Fired(1)), None);
        assert!(
            found(sql, "CREATE INDEX", StatementPosition::Statement(2)).unwrap().contains(" b ")
        );
        assert_eq!(found(sql, "CREATE INDEX", StatementPosition::Statement(3)), None);
    }

    #[test]
    fn a_statement_is_found_in_a_long_query_string() {
        let body = "x".repeat(super::super::TEXT_BYTES_MAX + 1);
        let sql = format!("create table a (); insert into a values ('{body}'); create table b ()");
        let text = found(&sql, "CREATE TABLE", StatementPosition::Fired(2));
        assert_eq!(text.as_deref(), Some("create table b ()"));
    }
}
