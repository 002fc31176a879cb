//! Analyzes one statement, and determines the shards that an execution needs.

use std::collections::BTreeMap;
use std::ops::Range;

use serde_json::Value;
use synapsedb_core::shard::ShardSet;
use synapsedb_core::shard::schema::{Schema, Use};
use synapsedb_pg::sql::traits::contains;
use synapsedb_pg::sql::tree::{self, list, open, text};
use synapsedb_pg::sql::{TEXT_BYTES_MAX, effects};

use crate::encoding::Encoding;
use crate::names::{self, Names};
use crate::parameters::{Key, Parameters};
use crate::pushdown::Pushdown;
use crate::references::{Access, Finder, Reference, References};
use crate::refusal::Refusal;
use crate::tokens::Tokens;
use crate::{aliases, system_columns};

/// How deeply views are expanded.
const DEPTH_MAX: usize = 32;
/// The server truncates longer names.
const NAME_BYTES_MAX: usize = 63;
/// The statements that return or store no rows of the tables for which they call the planner, apart from `CREATE`.
const UTILITIES: &str = "alter analyse analyze cluster comment drop grant import reassign reindex \
    revoke security truncate vacuum";

/// How a statement uses partially stored tables.
#[derive(Debug, Default)]
pub struct Analysis {
    pub(crate) text: String,
    encoding: Encoding,
    pub(crate) references: References,
    /// The analysis of each reference that is a view.
    pub(crate) views: BTreeMap<usize, Analysis>,
    pub(crate) pushdown: Option<Pushdown>,
    /// The part of the text that EXPLAIN accepts.
    pub(crate) query: Option<Range<usize>>,
    /// The number and the position of each use of a parameter.
    parameters: Vec<(usize, usize)>,
    /// Whether the statement is an EXPLAIN without ANALYZE.
    is_only_planned: bool,
    /// Whether the statement is a `COPY TO` of a table.
    pub(crate) is_export: bool,
    /// Whether the analysis comes from [`Self::resolve`].
    pub(crate) is_resolved: bool,
    /// See [`Schema::is_guarded`].
    pub(crate) is_guarded: bool,
    /// For each table, the shards that scans without a reference may need.
    pub(crate) hidden: BTreeMap<String, ShardSet>,
    /// Whether the statement must not be compared with the router's catalog, because the server has resolved it.
    pub is_current: bool,
    /// False for DDL and maintenance commands.
    pub is_query: bool,
    /// Whether the statement declares a cursor, whose rows are read later.
    pub is_cursor: bool,
    /// Whether the statement may define an object that the router's catalog lacks until the commit.
    pub defines_object: bool,
    /// Whether that object may be temporary, and hide or read a table.
    pub defines_temporary: bool,
    /// The name of the prepared statement that this statement executes.
    pub executed: Option<String>,
}

/// The shards that an execution uses.
#[derive(Debug, Default)]
pub struct Needs {
    /// The shards that the execution reads.
    pub read: ShardSet,
    /// The shards that the execution writes or locks.
    pub written: ShardSet,
    /// Whether the execution reads a single shard once and nothing else, so that any snapshot is consistent.
    pub is_single_read: bool,
    /// An object that needs a node with all of these shards.
    pub local: Option<String>,
    /// The tables in which a concurrent insert must not cause a violation; an empty name stands for all.
    pub upserts: Vec<String>,
}

impl Analysis {
    /// Analyzes a statement with the router's catalog.
    ///
    /// # Errors
    /// The statement is not supported.
    pub fn of(schema: &Schema, statement: &[u8], encoding: Encoding) -> Result<Self, Refusal> {
        let words = effects::names(statement);
        let verb = words.first().map_or("", String::as_str);
        let has = |word: &str| words.iter().any(|it| it == word);
        let hint = "Store the tables on all nodes first, with replicas => null.";
        let text = || String::from_utf8_lossy(statement).to_lowercase();
        if (has("setval") || has("restart") && verb == "alter")
            && schema.serials.iter().any(|name| mentions(&text(), name))
        {
            return Err(Refusal::of("setting the sequence of a unique column", hint));
        } else if has("pg_create_logical_replication_slot")
            || verb == "create_replication_slot" && has("logical")
        {
            return Err(Refusal::of("logical decoding", hint));
        }
        let is_query = is_query(verb, statement);
        let is_unreadable = encoding != Encoding::Utf8 && !words.iter().all(|word| word.is_ascii());
        let is_relevant = is_unreadable
            || verb == "copy"
            || has("execute")
            || contains(statement, b"u&\"")
            || words.iter().any(|word| is_known(schema, word));
        let mut this = Self::default();
        if is_relevant && (is_query || verb == "truncate") {
            this = Self::parse(Names { schema, resolved: None }, statement, encoding)?;
            this.references.is_opaque |= is_unreadable;
            this.references.is_opaque &= is_query;
        } else if is_query {
            this.references.names = words.iter().cloned().collect();
        }
        this.is_query = is_query;
        this.defines_object = matches!(verb, "create" | "alter" | "drop" | "do");
        this.defines_temporary = (this.defines_object || verb == "select" && has("into"))
            && (is_relevant || verb == "do" || has("view"))
            && ["temp", "temporary", "pg_temp"].iter().any(|word| mentions(&text(), word));
        Ok(this)
    }

    /// The shards for these parameters.
    pub fn needs(&self, parameters: &Parameters<'_>) -> Needs {
        let References { local, writes_anywhere, has_upsert, has_others, .. } = &self.references;
        let written = if *writes_anywhere { ShardSet::ALL } else { ShardSet::default() };
        let mut needs = Needs { written, local: local.clone(), ..Needs::default() };
        let tables = self.tables();
        for reference in &tables {
            let shards =
                if reference.access == Access::Read { &mut needs.read } else { &mut needs.written };
            *shards = shards.with(self.shards(reference, parameters));
        }
        if *has_upsert || local.is_some() {
            let is_direct = local.is_none() && !self.references.is_opaque && self.views.is_empty();
            let upserted = tables.iter().filter(|it| it.access == Access::Upsert);
            needs.upserts.extend(upserted.map(|reference| reference.name.clone()));
            needs.upserts.extend((!is_direct).then(String::new));
        }
        if self.is_only_planned {
            needs.written = ShardSet::default();
        }
        needs.is_single_read = tables.len() == 1 && !has_others && needs.read.len() == 1;
        needs
    }

    /// Whether the server must resolve the statement. It need not if the text shows all scans, and the node stores
    /// their keys, or the statement only inserts, has one table with known keys, or is pushed down as a whole.
    pub fn needs_plan(&self, lacks_shards: bool) -> bool {
        let References { all, is_opaque, has_function, has_others, limits, .. } = &self.references;
        let is_listed = || match &all[..] {
            _ if !self.views.is_empty() || self.encoding != Encoding::Utf8 => false,
            [] => true,
            [only] if only.access >= Access::Insert => only.table.is_some(),
            [only]
                if only.keys.is_some()
                    && limits.is_empty()
                    && !has_others
                    && !contains(self.text.as_bytes(), b"exists") =>
            {
                true
            }
            _ => self.pushdown.is_some(),
        };
        *is_opaque
            || self.is_export
            || *has_function && !all.is_empty()
            || lacks_shards && !is_listed()
    }

    /// Whether the server has resolved the statement.
    pub fn is_resolved(&self) -> bool {
        self.is_resolved
    }

    /// The unqualified names of the statement's relations and routines.
    pub fn names(&self) -> impl Iterator<Item = &String> {
        self.references.names.iter()
    }

    /// Whether the statement names partially stored tables, or an object that may use them.
    pub fn may_have_uses(&self) -> bool {
        self.has_uses() || self.references.is_opaque
    }

    /// Whether the statement reads or writes rows of partially stored tables.
    pub(crate) fn has_uses(&self) -> bool {
        !self.tables().is_empty()
            || self.references.local.is_some()
            || self.references.writes_anywhere
    }

    /// The references to tables, including those in views.
    pub(crate) fn tables(&self) -> Vec<&Reference> {
        let own = self.references.all.iter().filter(|it| it.query.is_none());
        own.chain(self.views.values().flat_map(Self::tables)).collect()
    }

    pub(crate) fn tables_mut(&mut self) -> Vec<&mut Reference> {
        let own = self.references.all.iter_mut().filter(|it| it.query.is_none());
        own.chain(self.views.values_mut().flat_map(Self::tables_mut)).collect()
    }

    /// The values to which the text restricts the shard key.
    pub(crate) fn keys(
        &self,
        reference: &Reference,
        parameters: &Parameters<'_>,
    ) -> Option<Vec<String>> {
        let values = reference
            .keys
            .as_ref()?
            .iter()
            .map(|key| key.value(parameters, |it| self.has_one_type(it)));
        values
            .map(|value| value.filter(|it| it.is_ascii() || self.encoding == Encoding::Utf8))
            .collect()
    }

    pub(crate) fn shards(&self, reference: &Reference, parameters: &Parameters<'_>) -> ShardSet {
        let shard = |key: &String| reference.table.as_ref()?.r#type.shard_of_text(key.as_bytes());
        let named: Option<ShardSet> =
            self.keys(reference, parameters).and_then(|keys| keys.iter().map(shard).collect());
        named
            .unwrap_or(ShardSet::ALL)
            .within(reference.planned.as_ref().map_or(ShardSet::ALL, |it| it.shards))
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

    pub(crate) fn parse(
        known: Names<'_>,
        statement: &[u8],
        encoding: Encoding,
    ) -> Result<Self, Refusal> {
        Ok(Self {
            encoding,
            is_query: true,
            is_guarded: known.schema.is_guarded,
            ..Self::expand(known, &encoding.decode(statement)?, Access::Read, 0)?
        })
    }

    fn expand(known: Names<'_>, sql: &str, access: Access, depth: usize) -> Result<Self, Refusal> {
        let mut tree = match (sql.len() <= TEXT_BYTES_MAX && depth < DEPTH_MAX)
            .then(|| pg_query::parse(sql, 0))
        {
            Some(Ok(parsed)) => tree::of(&parsed.protobuf),
            Some(Err(pg_query::Error::Parse(message))) => {
                return Err(Refusal { sqlstate: "42601", message, hint: "" });
            }
            _ => return Err(Refusal::unreadable()),
        };
        names::mark_ctes(&mut tree, &mut Vec::new());
        let (mut this, tokens) =
            (Self { text: sql.to_owned(), ..Self::default() }, &Tokens::of(sql)?);
        let statement = this.classify(&tree[0]["stmt"], tokens);
        let compared =
            system_columns::may_occur(sql).then(|| system_columns::compared_locations(statement));
        let mut finder =
            Finder { known, statement, tokens, found: References::default(), access, compared };
        match open(statement) {
            ("TruncateStmt", fields) => {
                list(&fields["relations"])
                    .iter()
                    .for_each(|it| finder.note(text(&open(it).1["relname"]), Use::Write));
            }
            ("RefreshMatViewStmt", fields) => {
                finder.note(text(&fields["relation"]["relname"]), Use::Write)
            }
            _ => finder.visit(statement, None)?,
        }
        if let Some(name) = &finder.found.exporter {
            return Err(Refusal::export(name));
        }
        this.references = finder.found;
        this.references.is_opaque |= this.executed.is_some();
        for (place, reference) in this.references.all.iter().enumerate() {
            let Some(query) = &reference.query else { continue };
            let mut view = Self::expand(known, query, reference.access, depth + 1)?;
            for table in view.tables_mut() {
                (table.is_in_view, table.is_fixed) =
                    (true, table.is_fixed || reference.access != Access::Read);
            }
            this.views.insert(place, view);
        }
        this.views.values().for_each(|view| this.references.include(&view.references));
        this.check_destination(statement)?;
        this.pushdown = Pushdown::of(known, statement);
        let parameter = |fields: &Value| {
            (fields["number"].as_u64().unwrap_or_default() as usize, tree::location(fields))
        };
        this.parameters = tree::find(statement, "ParamRef").into_iter().map(parameter).collect();
        this.parameters.sort_unstable();
        if this.references.all.iter().any(|it| it.access == Access::Read) {
            aliases::assign(known, statement, tokens, &mut this.references.all);
        }
        Ok(this)
    }

    /// Records the kind of the statement, and returns it without EXPLAIN.
    fn classify<'a>(&mut self, mut statement: &'a Value, tokens: &Tokens<'_>) -> &'a Value {
        let mut first = 0;
        if let Some(explain) = tree::fields(statement, "ExplainStmt") {
            let options = list(&explain["options"]);
            self.is_only_planned =
                !options.iter().any(|option| open(option).1["defname"] == "analyze");
            first = 1 + if !options.is_empty() && tokens.is(1, "(") {
                tokens.closing(1)
            } else {
                options.len()
            };
            statement = &explain["query"];
        }
        let (kind, fields) = open(statement);
        self.executed =
            tree::find(statement, "ExecuteStmt").first().map(|it| text(&it["name"]).to_owned());
        self.is_cursor = kind == "DeclareCursorStmt";
        self.is_export =
            kind == "CopyStmt" && fields["is_from"] != true && fields["query"].is_null();
        self.query = match kind {
            "SelectStmt" | "InsertStmt" | "UpdateStmt" | "DeleteStmt" | "MergeStmt"
            | "DeclareCursorStmt" | "CreateTableAsStmt" => {
                Some(tokens.start(first)..self.text.len())
            }
            "CopyStmt" if !fields["query"].is_null() => {
                Some(tokens.start(2)..tokens.start(tokens.closing(1)))
            }
            _ => None,
        };
        statement
    }

    /// Refuses the statements whose text is kept or replicated, and therefore cannot be rewritten.
    fn check_destination(&self, statement: &Value) -> Result<(), Refusal> {
        let mut created =
            tree::find(statement, "into_clause").into_iter().chain([&open(statement).1["into"]]);
        if !self.has_uses() {
            Ok(())
        } else if open(statement).0 == "PrepareStmt" {
            Err(Refusal::of("PREPARE", "Use the prepared statements of the client's driver."))
        } else if created.any(|into| into.is_object() && into["rel"]["relpersistence"] != "t") {
            Err(Refusal::of(
                "creating a relation from a query",
                "Create a table, and fill it with INSERT ... SELECT.",
            ))
        } else {
            Ok(())
        }
    }
}

pub(crate) fn is_query(verb: &str, statement: &[u8]) -> bool {
    match verb {
        "create" => effects::runs_code(statement),
        _ => !UTILITIES.split(' ').any(|known| known == verb),
    }
}

/// Whether a text in lower case contains the name as a whole word.
pub(crate) fn mentions(text: &str, name: &str) -> bool {
    let is_word = |character: char| character.is_alphanumeric() || character == '_';
    text.match_indices(&name.to_lowercase()).any(|(at, found)| {
        !text[..at].ends_with(is_word) && !text[at + found.len()..].starts_with(is_word)
    })
}

/// Whether an identifier may denote a partially stored table or an object that depends on one.
fn is_known(schema: &Schema, name: &String) -> bool {
    schema.tables.contains_key(name)
        || schema.views.contains_key(name)
        || schema.dependents.contains_key(name)
        || schema.children.contains(name)
        || name.len() > NAME_BYTES_MAX
}
