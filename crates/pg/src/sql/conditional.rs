//! Rewrites statements so that they succeed whether or not a concurrent operation was interrupted on the server that
//! runs them.

use pg_query::NodeEnum;
use pg_query::protobuf::{AlterTableType, ParseResult};

use super::long_names::ShortNames;
use super::{deparse, guarded, mentions, parse};
use crate::quote;

/// Rewrites `ALTER TABLE … DETACH PARTITION`, also with `CONCURRENTLY` or `FINALIZE`, so that it detaches the
/// partition whether or not a detach is pending. Other statements are returned unchanged.
pub fn detaching_in_any_state(sql: &str) -> String {
    let short = mentions(sql, "detach").then(|| ShortNames::of(sql));
    let rewritten = short.and_then(|short| {
        let parsed = guarded(&short.sql, parse).ok()??;
        let plain = short.restore(detach_as(parsed.clone(), AlterTableType::AtDetachPartition)?);
        let finalize = short.restore(detach_as(parsed, AlterTableType::AtDetachPartitionFinalize)?);
        let handler = format!("execute {}", quote::literal(&finalize));
        Some(with_handler(&plain, "object_not_in_prerequisite_state", &handler))
    });
    rewritten.unwrap_or_else(|| sql.to_owned())
}

/// Rewrites a statement so that it does nothing if its relation does not exist.
pub fn ignoring_missing_relation(sql: &str) -> String {
    with_handler(sql, "undefined_table", "null")
}

fn with_handler(sql: &str, condition: &str, handler: &str) -> String {
    let sql = quote::literal(sql);
    let block = format!("begin execute {sql}; exception when {condition} then {handler}; end");
    format!("do {}", quote::literal(&block))
}

/// The statement as a detach of the given kind; `None` if it is not a detach.
fn detach_as(mut parsed: ParseResult, kind: AlterTableType) -> Option<String> {
    let [raw] = &mut parsed.stmts[..] else { return None };
    let NodeEnum::AlterTableStmt(alter) = raw.stmt.as_mut()?.node.as_mut()? else { return None };
    let NodeEnum::AlterTableCmd(command) = alter.cmds.first_mut()?.node.as_mut()? else {
        return None;
    };
    let kinds = [AlterTableType::AtDetachPartition, AlterTableType::AtDetachPartitionFinalize];
    if !kinds.iter().any(|kind| *kind as i32 == command.subtype) {
        return None;
    }
    command.subtype = kind as i32;
    let NodeEnum::PartitionCmd(partition) = command.def.as_mut()?.node.as_mut()? else {
        return None;
    };
    partition.concurrent = false;
    Some(deparse(&parsed).ok()?.trim_end().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_form_of_detach_falls_back_to_finalize() {
        for suffix in ["", " concurrently", " finalize"] {
            let sql = format!("alter table s.t detach partition \"P\"{suffix}");
            assert_eq!(
                detaching_in_any_state(&sql),
                "do 'begin execute ''ALTER TABLE s.t DETACH PARTITION \"P\"''; \
                 exception when object_not_in_prerequisite_state \
                 then execute ''ALTER TABLE s.t DETACH PARTITION \"P\" FINALIZE''; end'"
            );
        }
    }

    #[test]
    fn other_statements_are_unchanged() {
        for sql in ["alter table t add detach int", "alter table detach attach partition p default"]
        {
            assert_eq!(detaching_in_any_state(sql), sql);
        }
    }
}
