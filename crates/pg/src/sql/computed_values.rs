//! Replaces expressions such as `now()` with the values that a statement computed, because evaluating them again later
//! would give different results.

use std::collections::BTreeMap;

use pg_query::NodeEnum;
use pg_query::protobuf::{self, AConst, ConstrType, Node, PartitionBoundSpec, a_const};

use super::{deparse, guarded, parse};

/// `CREATE TABLE … PARTITION OF …` with the bound that PostgreSQL tells (`FOR VALUES …`). Anything else comes back as
/// it is.
pub fn with_bound(sql: &str, bound: &str) -> String {
    let told = format!("CREATE TABLE a PARTITION OF b {bound}");
    let told = first(&told).and_then(|node| match node {
        NodeEnum::CreateStmt(create) => create.partbound,
        _ => None,
    });
    let Some(told) = told else { return sql.to_owned() };
    change(sql, |node| put_bound(node, told))
}

fn put_bound(node: &mut NodeEnum, told: PartitionBoundSpec) -> bool {
    match node {
        NodeEnum::CreateStmt(create) if create.partbound.is_some() => {
            create.partbound = Some(told);
            true
        }
        _ => false,
    }
}

/// `ALTER TABLE … ADD COLUMN … DEFAULT …` with the values that the rows there have got, by column. Anything else
/// comes back as it is.
pub fn with_defaults(sql: &str, values: &BTreeMap<String, Option<String>>) -> String {
    change(sql, |node| {
        let NodeEnum::AlterTableStmt(alter) = node else { return false };
        let mut changed = false;
        for command in &mut alter.cmds {
            let Some(NodeEnum::AlterTableCmd(command)) = &mut command.node else { continue };
            let definition = command.def.as_mut().and_then(|node| node.node.as_mut());
            let Some(NodeEnum::ColumnDef(column)) = definition else { continue };
            let Some(value) = values.get(&column.colname) else { continue };
            for constraint in &mut column.constraints {
                if let Some(NodeEnum::Constraint(constraint)) = &mut constraint.node
                    && constraint.contype == ConstrType::ConstrDefault as i32
                {
                    constraint.raw_expr = Some(Box::new(constant(value.as_deref())));
                    changed = true;
                }
            }
        }
        changed
    })
}

fn constant(value: Option<&str>) -> Node {
    let text = |value: &str| a_const::Val::Sval(protobuf::String { sval: value.to_owned() });
    let constant = AConst { isnull: value.is_none(), location: -1, val: value.map(text) };
    Node { node: Some(NodeEnum::AConst(constant)) }
}

fn first(sql: &str) -> Option<NodeEnum> {
    let parsed = guarded(sql, parse).ok()??;
    parsed.stmts.into_iter().next()?.stmt?.node
}

fn change(sql: &str, work: impl FnOnce(&mut NodeEnum) -> bool) -> String {
    let parsed = guarded(sql, parse).ok().flatten();
    let changed = parsed.and_then(|mut parsed| {
        let node = parsed.stmts.first_mut()?.stmt.as_mut()?.node.as_mut()?;
        if work(node) { deparse(&parsed).ok() } else { None }
    });
    changed.unwrap_or_else(|| sql.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bound_is_the_one_that_was_computed() {
        let sql = "create table p partition of t for values from (minvalue) to (current_timestamp)";
        let told = with_bound(sql, "FOR VALUES FROM (MINVALUE) TO ('2026-01-01 00:00:00+00')");
        assert!(told.ends_with("(minvalue) TO ('2026-01-01 00:00:00+00')"), "{told}");
        assert_eq!(with_bound("create table t (i int)", "DEFAULT"), "create table t (i int)");
    }

    #[test]
    fn a_new_column_has_the_value_that_its_rows_have_got() {
        let sql =
            "alter table t add column at timestamptz not null default now(), add i int default 7";
        let values = [("at".to_owned(), Some("2026-01-01 00:00:00+00".to_owned()))].into();
        let told = with_defaults(sql, &values);
        assert!(told.contains("DEFAULT '2026-01-01 00:00:00+00'"), "{told}");
        assert!(told.contains("DEFAULT 7") && told.to_lowercase().contains("not null"), "{told}");
    }
}
