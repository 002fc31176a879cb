//! Identifies the object that a statement creates, so that an existing object of that name can be compared with it.

use pg_query::NodeEnum;
use pg_query::protobuf::{AlterTableStmt, AlterTableType, Node, ObjectType, RangeVar};

use super::lexer::{Kind, Lexer, Token};
use super::{first_node, guarded, parse, string};
use crate::quote;

/// The object that a statement creates, extends or renames.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CreatedObject {
    /// The object's schema, if the statement specifies one.
    pub schema: Option<String>,
    /// The object's unqualified name. For a column, constraint, trigger, rule or policy, the name of the table.
    pub name: String,
    /// Whether the statement determines which rows a table of that name can hold.
    pub defines_table: bool,
    /// Statements that replace an existing object with the statement's. They drop dependent objects, so they must be
    /// rolled back. `None` if an existing object can never be the one that the statement would produce.
    pub replacement: Option<String>,
}

impl CreatedObject {
    /// Analyzes the first statement of `sql`. Returns `None` for other kinds of statements and for invalid SQL.
    pub fn of(sql: &str) -> Option<Self> {
        let node = first_node(guarded(sql, parse).ok()??)?;
        match &node {
            NodeEnum::CreateFunctionStmt(create) => {
                let after_create = &sql[Lexer::new(sql.as_bytes()).next()?.end..];
                let replacement = Some(format!("create or replace {after_create}"));
                Some(Self { replacement, ..Self::named(&create.funcname)? })
            }
            NodeEnum::RenameStmt(rename) => Some(match rename.rename_type() {
                ObjectType::ObjectColumn => Self::table(rename.relation.as_ref()?),
                kind => Self {
                    defines_table: kind == ObjectType::ObjectTable,
                    ..Self::new("", &rename.newname)
                },
            }),
            NodeEnum::AlterObjectSchemaStmt(alter) => {
                let table = Self::table(alter.relation.as_ref()?);
                Some(Self { schema: Some(alter.newschema.clone()), ..table })
            }
            NodeEnum::CreateSchemaStmt(create) if !create.schema_elts.is_empty() => {
                Some(Self::new("", &create.schemaname))
            }
            _ => {
                let (object, drop) = with_drop(&node)?;
                Some(Self { replacement: drop.map(|drop| format!("{drop}; {sql}")), ..object })
            }
        }
    }

    fn new(schema: &str, name: &str) -> Self {
        let schema = (!schema.is_empty()).then(|| schema.to_owned());
        Self { schema, name: name.to_owned(), defines_table: false, replacement: None }
    }

    fn relation(relation: &RangeVar) -> Self {
        Self::new(&relation.schemaname, &relation.relname)
    }

    fn table(relation: &RangeVar) -> Self {
        Self { defines_table: true, ..Self::relation(relation) }
    }

    fn named(parts: &[Node]) -> Option<Self> {
        let mut parts = parts.iter().rev().filter_map(string);
        let name = parts.next()?;
        Some(Self::new(parts.next().unwrap_or_default(), name))
    }

    fn quoted(&self) -> String {
        match &self.schema {
            Some(schema) => quote::qualified(schema, &self.name),
            None => quote::ident(&self.name),
        }
    }
}

/// Removes `IF NOT EXISTS` from `CREATE TABLE`. Any other statement is returned unchanged.
pub fn without_if_not_exists(sql: &str) -> String {
    // The longest prefix is CREATE UNLOGGED TABLE IF NOT EXISTS.
    let tokens: Vec<Token> = Lexer::new(sql.as_bytes()).take(6).collect();
    let is = |(token, word): (&Token, &str)| {
        token.kind == Kind::Word && sql[token.start..token.end].eq_ignore_ascii_case(word)
    };
    let is_clause = |tokens: &&[Token]| tokens.iter().zip(["table", "if", "not", "exists"]).all(is);
    match tokens.windows(4).find(is_clause) {
        Some(clause) => format!("{} {}", &sql[..clause[0].end], sql[clause[3].end..].trim_start()),
        None => sql.to_owned(),
    }
}

/// Returns the object, and the statement that drops what `node` creates.
fn with_drop(node: &NodeEnum) -> Option<(CreatedObject, Option<String>)> {
    use CreatedObject as Object;
    let on = |kind: &str, name: &str| format!("{kind} {} on", quote::ident(name));
    let (kind, object) = match node {
        NodeEnum::CreateStmt(create) => ("table".into(), Object::table(create.relation.as_ref()?)),
        NodeEnum::CreateForeignTableStmt(create) => {
            let relation = create.base_stmt.as_ref()?.relation.as_ref()?;
            ("foreign table".into(), Object::relation(relation))
        }
        NodeEnum::CreateTableAsStmt(create) if create.objtype() == ObjectType::ObjectMatview => {
            ("materialized view".into(), Object::relation(create.into.as_ref()?.rel.as_ref()?))
        }
        NodeEnum::ViewStmt(create) => ("view".into(), Object::relation(create.view.as_ref()?)),
        NodeEnum::CreateSeqStmt(create) => {
            ("sequence".into(), Object::relation(create.sequence.as_ref()?))
        }
        NodeEnum::IndexStmt(create) if !create.idxname.is_empty() => {
            ("index".into(), Object::new(&create.relation.as_ref()?.schemaname, &create.idxname))
        }
        NodeEnum::CompositeTypeStmt(create) => {
            ("type".into(), Object::relation(create.typevar.as_ref()?))
        }
        NodeEnum::CreateEnumStmt(create) => ("type".into(), Object::named(&create.type_name)?),
        NodeEnum::CreateRangeStmt(create) => ("type".into(), Object::named(&create.type_name)?),
        NodeEnum::CreateDomainStmt(create) => ("domain".into(), Object::named(&create.domainname)?),
        NodeEnum::CreateTrigStmt(create) => {
            (on("trigger", &create.trigname), Object::relation(create.relation.as_ref()?))
        }
        NodeEnum::CreatePolicyStmt(create) => {
            (on("policy", &create.policy_name), Object::relation(create.table.as_ref()?))
        }
        NodeEnum::RuleStmt(create) => {
            (on("rule", &create.rulename), Object::relation(create.relation.as_ref()?))
        }
        NodeEnum::AlterTableStmt(alter) if alter.objtype() != ObjectType::ObjectType => {
            let table = Object::table(alter.relation.as_ref()?);
            let drop = drop_additions(alter, &table.quoted());
            return Some((table, drop));
        }
        _ => return None,
    };
    let drop = format!("drop {kind} {} cascade", object.quoted());
    Some((object, Some(drop)))
}

/// The statement that drops the columns and named constraints that `alter` adds, if it adds any.
fn drop_additions(alter: &AlterTableStmt, table: &str) -> Option<String> {
    let drop = |command: &Node| {
        let Some(NodeEnum::AlterTableCmd(command)) = &command.node else { return None };
        let (kind, name) = match (command.subtype(), command.def.as_ref()?.node.as_ref()?) {
            (AlterTableType::AtAddColumn, NodeEnum::ColumnDef(column)) => {
                ("column", &column.colname)
            }
            (AlterTableType::AtAddConstraint, NodeEnum::Constraint(constraint)) => {
                ("constraint", &constraint.conname)
            }
            _ => return None,
        };
        (!name.is_empty()).then(|| format!("drop {kind} if exists {} cascade", quote::ident(name)))
    };
    let drops: Vec<_> = alter.cmds.iter().filter_map(drop).collect();
    (!drops.is_empty()).then(|| format!("alter table {table} {}", drops.join(", ")))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_replacement_statement_drops_or_replaces_the_existing_object() {
        for (sql, drop) in [
            ("create table s.\"T\" (i int)", r#"drop table "s"."T" cascade"#),
            ("create index i on s.t (v)", r#"drop index "s"."i" cascade"#),
            ("create type s.e as enum ('a')", r#"drop type "s"."e" cascade"#),
            ("create policy p on t using (true)", r#"drop policy "p" on "t" cascade"#),
            (
                "alter table t add v int, add check (v > 0), add constraint c unique (v)",
                r#"alter table "t" drop column if exists "v" cascade, drop constraint if exists "c" cascade"#,
            ),
        ] {
            assert_eq!(CreatedObject::of(sql).unwrap().replacement, Some(format!("{drop}; {sql}")));
        }
        let function = CreatedObject::of("/* f */ CREATE function s.f() returns int return 1");
        let replacement = function.unwrap().replacement.unwrap();
        assert_eq!(replacement, "create or replace  function s.f() returns int return 1");
    }

    #[test]
    fn a_rename_yields_the_new_table_name_and_no_replacement_statement() {
        let object = CreatedObject::of("alter table a rename to b").unwrap();
        assert_eq!(object, CreatedObject { defines_table: true, ..CreatedObject::new("", "b") });
        assert_eq!(CreatedObject::of("create schema s"), None);
    }

    #[test]
    fn if_not_exists_is_removed_from_create_table_only() {
        let stripped = without_if_not_exists("create unlogged table IF /**/ NOT EXISTS\"t\" ()");
        assert_eq!(stripped, "create unlogged table \"t\" ()");
        for sql in ["create table if (i int)", "create index if not exists i on t (v)", "create"] {
            assert_eq!(without_if_not_exists(sql), sql);
        }
    }
}
