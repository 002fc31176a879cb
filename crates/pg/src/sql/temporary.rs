//! Determines whether a statement refers to a temporary object.

use pg_query::NodeEnum;
use pg_query::protobuf::{Node, RangeVar};

use super::tokens::is_temporary_schema;
use super::{into_clause, string};

/// Whether the statement creates, alters or drops a temporary object, judging by `TEMP` or the schema `pg_temp`. (Only
/// its session can recognize an unqualified temporary table in `ALTER TABLE`.)
pub(super) fn is(node: &NodeEnum) -> bool {
    let relation = |relation: &Option<RangeVar>| relation.as_ref().is_some_and(is_relation);
    match node {
        NodeEnum::CreateStmt(create) => relation(&create.relation),
        NodeEnum::CreateForeignTableStmt(create) => {
            create.base_stmt.as_ref().is_some_and(|base| relation(&base.relation))
        }
        NodeEnum::CreateTableAsStmt(create) => {
            create.into.as_ref().is_some_and(|into| relation(&into.rel))
        }
        NodeEnum::SelectStmt(select) => into_clause(select).is_some_and(|into| relation(&into.rel)),
        NodeEnum::ViewStmt(view) => relation(&view.view),
        NodeEnum::CreateSeqStmt(create) => relation(&create.sequence),
        NodeEnum::AlterSeqStmt(alter) => relation(&alter.sequence),
        NodeEnum::IndexStmt(index) => relation(&index.relation),
        NodeEnum::AlterTableStmt(alter) => relation(&alter.relation),
        NodeEnum::RenameStmt(rename) => relation(&rename.relation),
        NodeEnum::AlterObjectSchemaStmt(alter) => relation(&alter.relation),
        NodeEnum::AlterOwnerStmt(alter) => relation(&alter.relation),
        NodeEnum::CreateTrigStmt(create) => relation(&create.relation),
        NodeEnum::RuleStmt(rule) => relation(&rule.relation),
        NodeEnum::CreatePolicyStmt(create) => relation(&create.table),
        NodeEnum::AlterPolicyStmt(alter) => relation(&alter.table),
        NodeEnum::RefreshMatViewStmt(refresh) => relation(&refresh.relation),
        NodeEnum::ReindexStmt(reindex) => relation(&reindex.relation),
        NodeEnum::CompositeTypeStmt(create) => relation(&create.typevar),
        NodeEnum::CreateFunctionStmt(create) => is_name(&create.funcname),
        NodeEnum::CreateEnumStmt(create) => is_name(&create.type_name),
        NodeEnum::CreateRangeStmt(create) => is_name(&create.type_name),
        NodeEnum::CreateDomainStmt(create) => is_name(&create.domainname),
        NodeEnum::DefineStmt(define) => is_name(&define.defnames),
        NodeEnum::CreateStatsStmt(create) => is_name(&create.defnames),
        NodeEnum::AlterFunctionStmt(alter) => {
            alter.func.as_ref().is_some_and(|function| is_name(&function.objname))
        }
        NodeEnum::DropStmt(drop) => drop.objects.iter().any(is_object),
        NodeEnum::CommentStmt(comment) => {
            comment.object.as_ref().is_some_and(|node| is_object(node))
        }
        NodeEnum::GrantStmt(grant) => grant.objects.iter().any(is_object),
        _ => false,
    }
}

fn is_relation(relation: &RangeVar) -> bool {
    relation.relpersistence == "t" || is_temporary_schema(&relation.schemaname)
}

/// A qualified name, as a list of strings.
fn is_name(parts: &[Node]) -> bool {
    parts.len() > 1 && parts.iter().filter_map(string).any(is_temporary_schema)
}

/// An object as DROP, COMMENT and GRANT name it.
fn is_object(object: &Node) -> bool {
    match &object.node {
        Some(NodeEnum::List(list)) => is_name(&list.items),
        Some(NodeEnum::ObjectWithArgs(function)) => is_name(&function.objname),
        Some(NodeEnum::TypeName(name)) => is_name(&name.names),
        Some(NodeEnum::RangeVar(relation)) => is_relation(relation),
        _ => false,
    }
}
