//! Analyzes one statement, and determines the shards that an execution needs.

use std::collections::BTreeMap;

use serde_json::Value;
use synapsedb_core::shard::ShardSet;
use synapsedb_core::shard::schema::{Schema, Use};
use synapsedb_pg::sql::tree::{self, lacks, list, open, text};
use synapsedb_pg::sql::{TEXT_BYTES_MAX, effects};

use crate::parameters::{Key, Parameters};
use crate::pushdown::Pushdown;
use crate::references::{self, Access, Finder, Reference, References};
use crate::refusal::Refusal;
use crate::system_columns;

/// How deeply views are expanded.
const DEPTH_MAX: usize = 32;
/// The server truncates longer names.
pub(crate) const NAME_BYTES_MAX: usize = 63;

/// What a statement does with partially stored tables.
#[derive(Debug, Default)]
pub struct Analysis {
    pub(crate) text: String,
    pub(crate) references: References,
    /// The analysis of each reference that is a view.
    pub(crate) views: BTreeMap<usize, Analysis>,
    pub(crate) pushdown: Option<Pushdown>,
    /// Where the query of an EXPLAIN starts.
    pub(crate) query_start: usize,
    /// The number and the position of each use of a parameter.
    parameters: Vec<(usize, usize)>,
    /// The tables and positions of the columns that are qualified by a schema.
    pub(crate) qualified_columns: Vec<(String, usize)>,
    /// Whether it is an EXPLAIN without ANALYZE.
    is_only_planned: bool,
    /// Whether it declares a cursor, whose rows are read later.
    pub is_cursor: bool,
    /// Whether it creates or renames an object through which later statements could reach the tables.
    pub defines_object: bool,
}

/// The shards that an execution uses.
#[derive(Debug, Default)]
pub struct Needs {
    /// Those that it reads.
    pub read: ShardSet,
    /// Those that it writes or locks.
    pub written: ShardSet,
    /// Whether it reads a single shard once and nothing else, so that any snapshot is consistent.
    pub is_single_read: bool,
    /// An object that needs a node with all of these shards.
    pub local: Option<String>,
    /// Whether it must not fail because of a concurrent insert.
    pub has_upsert: bool,
}

impl Analysis {
    /// `None` if the statement does not concern partially stored tables.
    ///
    /// # Errors
    /// Its result could be incomplete on a node that lacks shards.
    pub fn of(schema: &Schema, statement: &[u8]) -> Result<Option<Self>, Refusal> {
        let (words, lowercase) =
            (effects::names(statement), String::from_utf8_lossy(statement).to_lowercase());
        let (verb, has) = (words.first().map_or("", String::as_str), |word: &str| {
            words.iter().any(|it| it == word)
        });
        if (has("setval") || has("restart") && verb == "alter")
            && schema.serials.iter().any(|name| mentions(&lowercase, name))
        {
            return Err(Refusal::of(
                "setting the sequence of a unique column",
                "Store the table on all nodes first, with replicas => null.",
            ));
        }
        if has("pg_create_logical_replication_slot")
            || verb == "create_replication_slot" && has("logical")
        {
            return Err(Refusal::of(
                "logical decoding",
                "Store the tables on all nodes first, with replicas => null.",
            ));
        }
        // The names in a routine's body are inside a string.
        let has_code = verb == "do"
            || verb == "create" && (has("function") || has("procedure")) && !has("trigger");
        let mut known =
            schema.tables.keys().chain(schema.views.keys()).chain(schema.dependents.keys());
        let is_relevant = lowercase.contains("u&\"")
            || has_code
                && (mentions(&lowercase, "execute")
                    || known.any(|name| mentions(&lowercase, name)))
            || words.iter().any(|word| is_known(schema, word));
        if !is_relevant {
            return Ok(None);
        }
        let text = std::str::from_utf8(statement).map_err(|_| Refusal::unreadable())?;
        let analysis = Self::parse(schema, text, Access::Read, 0)?;
        if analysis.defines_object && (has("temp") || has("temporary") || has("pg_temp")) {
            return Err(Refusal::of("a temporary view or routine", "Create a permanent one."));
        }
        Ok((analysis.defines_object || analysis.has_uses()).then_some(analysis))
    }

    /// The shards for these parameters.
    pub fn needs(&self, parameters: &Parameters<'_>) -> Needs {
        let References { all, local, borrows_children, has_upsert, has_others, .. } =
            &self.references;
        let written = if *borrows_children { ShardSet::ALL } else { ShardSet::default() };
        let mut needs =
            Needs { written, local: local.clone(), has_upsert: *has_upsert, ..Needs::default() };
        for (place, reference) in all.iter().enumerate() {
            match (self.views.get(&place).map(|view| view.needs(&[])), reference.access) {
                (Some(view), _) => {
                    (needs.read, needs.written) =
                        (needs.read.with(view.read), needs.written.with(view.written));
                    needs.local = needs.local.or(view.local);
                }
                (None, Access::Read) => {
                    needs.read = needs.read.with(self.shards(reference, parameters))
                }
                (None, _) => needs.written = needs.written.with(self.shards(reference, parameters)),
            }
        }
        if self.is_only_planned {
            needs.written = ShardSet::default();
        }
        needs.is_single_read =
            all.len() == 1 && self.views.is_empty() && !has_others && needs.read.len() == 1;
        needs
    }

    /// Checks the statement for a node that has the shards `stored`.
    ///
    /// # Errors
    /// It uses a system column of rows that other nodes store.
    pub fn check_system_columns(
        &self,
        parameters: &Parameters<'_>,
        stored: ShardSet,
    ) -> Result<(), Refusal> {
        for (place, reference) in self.references.all.iter().enumerate() {
            let mut used = reference.system_columns.iter();
            if let Some(view) = self.views.get(&place) {
                view.check_system_columns(&[], stored)?;
            } else if let Some(column) =
                used.find(|it| reference.access == Access::Read || !it.accepts_copy)
                && !self.shards(reference, parameters).without(stored).is_empty()
            {
                return Err(Refusal::system_column(&reference.name, &column.name));
            }
        }
        Ok(())
    }

    pub(crate) fn shards(&self, reference: &Reference, parameters: &Parameters<'_>) -> ShardSet {
        let shards = |keys: &Vec<Key>| {
            keys.iter()
                .map(|key| key.shard(parameters, |number| self.has_one_type(number)))
                .collect()
        };
        reference.keys.as_ref().and_then(shards).unwrap_or(ShardSet::ALL)
    }

    /// Whether every use of a parameter gives it the same type: there is only one, or each is a shard key.
    pub(crate) fn has_one_type(&self, number: usize) -> bool {
        let rest =
            &self.parameters[self.parameters.partition_point(|(known, _)| *known < number)..];
        let uses = &rest[..rest.partition_point(|(known, _)| *known == number)];
        let keys =
            || self.references.all.iter().flat_map(|reference| reference.keys.iter().flatten());
        uses.len() == 1
            || uses.iter().all(|(_, at)| {
                keys().any(|key| matches!(key, Key::Parameter { location, .. } if location == at))
            })
    }

    /// Whether it reads or writes their rows.
    pub fn has_uses(&self) -> bool {
        !self.references.all.is_empty()
            || self.references.local.is_some()
            || self.references.borrows_children
            || self.references.without_policies.is_some()
    }

    /// A query that fails if the statement must be refused for the session's role.
    pub fn precondition(&self) -> Option<String> {
        let table = synapsedb_pg::quote::literal(self.references.without_policies.as_ref()?);
        Some(format!("select synapsedb.require_no_policy({table})"))
    }

    fn parse(schema: &Schema, sql: &str, access: Access, depth: usize) -> Result<Self, Refusal> {
        let mut this = Self { text: sql.to_owned(), ..Self::default() };
        let tree = match (sql.len() <= TEXT_BYTES_MAX && depth < DEPTH_MAX)
            .then(|| pg_query::parse(sql, 0))
        {
            Some(Ok(parsed)) => tree::of(&parsed.protobuf),
            Some(Err(pg_query::Error::Parse(message))) => {
                return Err(Refusal { sqlstate: "42601", message, hint: "" });
            }
            _ => return Err(Refusal::unreadable()),
        };
        let mut statement = &tree[0]["stmt"];
        if let Some(explain) = tree::fields(statement, "ExplainStmt") {
            this.is_only_planned = !list(&explain["options"])
                .iter()
                .any(|option| open(option).1["defname"] == "analyze");
            this.query_start = sql.to_ascii_lowercase().find("select").unwrap_or_default();
            statement = &explain["query"];
        }
        let compared =
            system_columns::may_occur(sql).then(|| system_columns::compared_locations(statement));
        this.examine(Finder { schema, found: References::default(), access, compared }, statement)?;
        for (place, reference) in this.references.all.iter().enumerate() {
            if let Some(query) = schema.views.get(&reference.name) {
                this.views.insert(place, Self::parse(schema, query, reference.access, depth + 1)?);
            }
        }
        this.pushdown = Pushdown::of(schema, statement);
        let parameter = |fields: &Value| {
            (fields["number"].as_u64().unwrap_or_default() as usize, tree::location(fields))
        };
        this.parameters = tree::find(statement, "ParamRef").into_iter().map(parameter).collect();
        this.parameters.sort_unstable();
        for column in tree::find(statement, "ColumnRef") {
            if let [_, table, _] = tree::names(&column["fields"])[..] {
                this.qualified_columns.push((table.to_owned(), tree::location(column)));
            }
        }
        Ok(this)
    }

    fn examine(&mut self, mut finder: Finder<'_>, statement: &Value) -> Result<(), Refusal> {
        let (kind, fields) = open(statement);
        match kind {
            "SelectStmt" | "InsertStmt" | "UpdateStmt" | "DeleteStmt" | "MergeStmt"
            | "CopyStmt" | "CallStmt" | "DeclareCursorStmt" | "ExecuteStmt" | "PrepareStmt"
            | "CreateTableAsStmt" => finder.visit(statement, None)?,
            "AlterTableStmt" => tree::find(statement, "FuncCall")
                .into_iter()
                .try_for_each(|call| finder.visit(call, None))?,
            "RefreshMatViewStmt" => {
                finder.note(text(&fields["relation"]["relname"]), Use::Write)?
            }
            "TruncateStmt" => {
                list(&fields["relations"]).iter().try_for_each(|table| {
                    finder.note(text(&open(table).1["relname"]), Use::Write)
                })?;
            }
            // Later statements would call these routines without naming them.
            "DefineStmt"
            | "CreateCastStmt"
            | "CreateDomainStmt"
            | "AlterDomainStmt"
            | "CreateEventTrigStmt" => {
                tree::find(statement, "String")
                    .into_iter()
                    .try_for_each(|name| finder.note(text(&name["sval"]), Use::Call))?;
                finder.found.local = None;
            }
            "DoStmt" => {
                return Err(Refusal::of(
                    "a DO block that may use their rows",
                    "Send its statements separately.",
                ));
            }
            "ViewStmt" | "CreateFunctionStmt" | "RuleStmt" | "CreateTrigStmt"
            | "CreatePolicyStmt" | "AlterPolicyStmt" | "RenameStmt" | "CreateSchemaStmt" => {
                self.defines_object = true
            }
            _ => {}
        }
        (self.references, self.is_cursor) = (finder.found, kind == "DeclareCursorStmt");
        if !self.has_uses() {
            Ok(())
        } else if kind == "PrepareStmt" {
            Err(Refusal::of("PREPARE", "Use the prepared statements of the client's driver."))
        } else if kind == "CreateTableAsStmt" || !lacks(fields, &["into_clause"]) {
            Err(Refusal::of(
                "creating a relation from a query",
                "Create a table, and fill it with INSERT ... SELECT.",
            ))
        } else {
            Ok(())
        }
    }
}

/// Whether an identifier may denote a partially stored table or an object that depends on one.
fn is_known(schema: &Schema, name: &str) -> bool {
    schema.tables.contains_key(name)
        || schema.views.contains_key(name)
        || schema.dependents.contains_key(name)
        || references::runs_sql(name)
        || name.len() > NAME_BYTES_MAX
        || name.contains(char::REPLACEMENT_CHARACTER)
}

/// Whether a text in lower case contains the name as a whole word.
fn mentions(text: &str, name: &str) -> bool {
    let is_word = |character: char| character.is_alphanumeric() || character == '_';
    text.match_indices(&name.to_lowercase()).any(|(at, found)| {
        !text[..at].ends_with(is_word) && !text[at + found.len()..].starts_with(is_word)
    })
}

/// Whether a statement runs no query, so that it may follow one with [`Analysis::defines_object`] before the commit.
pub fn is_definition(statement: &[u8]) -> bool {
    let parsed = std::str::from_utf8(statement)
        .ok()
        .filter(|sql| sql.len() <= TEXT_BYTES_MAX)
        .and_then(|sql| pg_query::parse(sql, 0).ok());
    let verbs = ["create", "alter", "drop", "grant", "revoke", "comment", "begin", "commit", "set"];
    effects::names(statement).first().is_some_and(|verb| verbs.contains(&verb.as_str()))
        && parsed.is_some_and(|parsed| parsed.statement_types() != ["CreateTableAsStmt"])
}
