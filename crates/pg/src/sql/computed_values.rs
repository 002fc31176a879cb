//! Replaces expressions such as `now()` with the values that a statement computed, because evaluating them again later
//! would give different results.

use std::collections::BTreeMap;

use pg_query::NodeEnum;
use pg_query::protobuf::{
    self, AConst, AlterTableType, ColumnDef, ConstrType, Constraint, Node, PartitionBoundSpec,
    a_const,
};

use super::tokens::Tokens;
use super::{SqlError, deparse, first_node, first_node_mut, guarded, mentions, parse};
use crate::quote;

/// The strings that date and time types read as the current time.
const CLOCK_WORDS: [&str; 4] = ["now", "today", "tomorrow", "yesterday"];

/// `CREATE TABLE … PARTITION OF` or `ATTACH PARTITION` with the bound that PostgreSQL has stored (`FOR VALUES …`).
/// Other statements, and those whose bound has only literals, are returned unchanged.
///
/// # Errors
/// The statement or the bound cannot be parsed.
pub fn with_bound(sql: &str, bound: &str) -> Result<String, SqlError> {
    change(sql, |node| {
        let Some(written) = bound_of(node) else { return Ok(false) };
        let datums = [&written.listdatums, &written.lowerdatums, &written.upperdatums];
        if datums.into_iter().flatten().all(is_literal) {
            return Ok(false);
        }
        let mut stored = first(&format!("CREATE TABLE a PARTITION OF b {bound}"));
        let stored = stored.as_mut().and_then(bound_of);
        std::mem::swap(written, stored.ok_or(SqlError::OtherKind("has a partition bound"))?);
        Ok(true)
    })
}

/// `ALTER TABLE … ADD COLUMN` with the values that the existing rows have received as defaults, by column. Other
/// statements are returned unchanged.
///
/// # Errors
/// The statement cannot be parsed.
pub fn with_defaults(
    sql: &str,
    values: &BTreeMap<String, Option<String>>,
) -> Result<String, SqlError> {
    // The deparser is not exact for every subcommand, so the unchanged ones keep their text.
    const PREFIX: &str = "ALTER TABLE t ";
    let tokens = Tokens::of(sql.as_bytes());
    let mut brackets = 0_usize;
    let commas = tokens.top_level(0).filter(|at| {
        brackets += usize::from(tokens.is(*at, &["["]));
        brackets = brackets.saturating_sub(usize::from(tokens.is(*at, &["]"])));
        brackets == 0 && tokens.is(*at, &[","])
    });
    let (mut start, mut commands) = (0, Vec::new());
    for end in commas.chain([tokens.len()]) {
        let text = String::from_utf8_lossy(tokens.span(start, end));
        commands.push(if start == 0 {
            with_default(&text, values)?
        } else if tokens.is(start, &["add"]) && !tokens.is(1, &["type"]) {
            with_default(&format!("{PREFIX}{text}"), values)?.replacen(PREFIX, "", 1)
        } else {
            text.into_owned()
        });
        start = end + 1;
    }
    Ok(commands.join(", "))
}

fn with_default(sql: &str, values: &BTreeMap<String, Option<String>>) -> Result<String, SqlError> {
    change(sql, |node| {
        let NodeEnum::AlterTableStmt(alter) = node else { return Ok(false) };
        let mut changed = false;
        for command in &mut alter.cmds {
            if let Some(NodeEnum::AlterTableCmd(command)) = &mut command.node
                && command.subtype == AlterTableType::AtAddColumn as i32
                && let Some(NodeEnum::ColumnDef(column)) =
                    command.def.as_mut().and_then(|node| node.node.as_mut())
                && let Some(value) = values.get(&column.colname)
            {
                changed |= put_default(column, value.as_deref());
            }
        }
        Ok(changed)
    })
}

/// A statement with this tag, with `login` wherever `SESSION_USER` names a role. Expressions are unchanged.
pub fn with_session_user(sql: &str, tag: &str, login: &str) -> String {
    let tokens = Tokens::of(sql.as_bytes());
    let before: &[&str] = match tag {
        "GRANT"
        | "REVOKE"
        | "ALTER DEFAULT PRIVILEGES"
        | "DROP OWNED"
        | "CREATE POLICY"
        | "ALTER POLICY" => &["to", "from", "by", "role", "user", "group", ","],
        _ if tag.ends_with("USER MAPPING") => &["for"],
        _ => &["to", "authorization"],
    };
    let (mut result, mut start) = (Vec::new(), 0);
    for at in tokens.top_level(1) {
        if tokens.is(at, &["session_user"])
            && tokens.is(at - 1, before)
            && !tokens.is(at.saturating_sub(2), &["similar"])
        {
            result.extend(
                [tokens.span(start, at), b" ", quote::ident(login).as_bytes(), b" "].concat(),
            );
            start = at + 1;
        }
    }
    if start == 0 {
        return sql.to_owned();
    }
    result.extend(tokens.span(start, tokens.len()));
    String::from_utf8_lossy(&result).into_owned()
}

fn bound_of(node: &mut NodeEnum) -> Option<&mut PartitionBoundSpec> {
    match node {
        NodeEnum::CreateStmt(create) => create.partbound.as_mut(),
        NodeEnum::AlterTableStmt(alter) => bound_of(alter.cmds.first_mut()?.node.as_mut()?),
        NodeEnum::AlterTableCmd(command) => bound_of(command.def.as_mut()?.node.as_mut()?),
        NodeEnum::PartitionCmd(partition) => partition.bound.as_mut(),
        _ => None,
    }
}

/// Returns whether the definition has changed.
fn put_default(column: &mut ColumnDef, value: Option<&str>) -> bool {
    let (contype, raw_expr) = (ConstrType::ConstrDefault as i32, Some(Box::new(constant(value))));
    for constraint in &mut column.constraints {
        if let Some(NodeEnum::Constraint(constraint)) = &mut constraint.node
            && constraint.contype == contype
        {
            let is_computed = !constraint.raw_expr.as_deref().is_some_and(is_literal);
            if is_computed {
                constraint.raw_expr = raw_expr;
            }
            return is_computed;
        }
    }
    // The value came from the default of a domain.
    let default = Constraint { contype, raw_expr, location: -1, ..Constraint::default() };
    column.constraints.push(Node { node: Some(NodeEnum::Constraint(Box::new(default))) });
    true
}

fn is_literal(node: &Node) -> bool {
    match &node.node {
        Some(NodeEnum::AConst(AConst { val: Some(a_const::Val::Sval(text)), .. })) => {
            !CLOCK_WORDS.iter().any(|word| mentions(&text.sval, word))
        }
        // MINVALUE and MAXVALUE are parsed as columns.
        Some(NodeEnum::AConst(_) | NodeEnum::ColumnRef(_)) => true,
        _ => false,
    }
}

fn constant(value: Option<&str>) -> Node {
    let text = |value: &str| a_const::Val::Sval(protobuf::String { sval: value.to_owned() });
    let constant = AConst { isnull: value.is_none(), location: -1, val: value.map(text) };
    Node { node: Some(NodeEnum::AConst(constant)) }
}

fn first(sql: &str) -> Option<NodeEnum> {
    first_node(guarded(sql, parse).ok()??)
}

fn change(
    sql: &str,
    work: impl FnOnce(&mut NodeEnum) -> Result<bool, SqlError>,
) -> Result<String, SqlError> {
    let mut parsed =
        guarded(sql, parse)?.ok_or_else(|| SqlError::TooDeep(sql.chars().take(80).collect()))?;
    let node = first_node_mut(&mut parsed);
    if node.map_or(Ok(false), work)? { deparse(&parsed) } else { Ok(sql.to_owned()) }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn partition_bounds_are_replaced_by_their_computed_values() {
        let sql = "create table p partition of t for values from (minvalue) to (current_timestamp)";
        let told =
            with_bound(sql, "FOR VALUES FROM (MINVALUE) TO ('2026-01-01 00:00:00+00')").unwrap();
        assert!(told.ends_with("(minvalue) TO ('2026-01-01 00:00:00+00')"), "{told}");
        assert_eq!(
            with_bound("create table t (i int)", "DEFAULT").unwrap(),
            "create table t (i int)"
        );
    }

    #[test]
    fn the_default_of_a_new_column_is_replaced_by_its_computed_value() {
        let sql =
            "alter table t add column at timestamptz not null default now(), add i int default 7";
        let values = [("at".to_owned(), Some("2026-01-01 00:00:00+00".to_owned()))].into();
        let told = with_defaults(sql, &values).unwrap();
        assert!(told.contains("DEFAULT '2026-01-01 00:00:00+00'"), "{told}");
        assert!(told.contains("default 7") && told.to_lowercase().contains("not null"), "{told}");
    }
}
