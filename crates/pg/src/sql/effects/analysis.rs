//! Finds the direct effects of code, and the objects that it uses, in PostgreSQL's parse tree.

use std::collections::BTreeSet;

use pg_query::protobuf::{DropBehavior, ObjectType, OnCommitAction, VariableSetKind};
use serde_json::Value;

use super::plpgsql::{self, Fragment};
use super::set::{Effect as E, Effects, Item};
use super::template::{self, COMPUTED, UNQUOTED};
use crate::sql::parse_settings::{self, Change};
use crate::sql::reads::is_node_specific;
use crate::sql::tokens::{Tokens, is_temporary_schema};
use crate::sql::traits::mentions_commit_scope;
use crate::sql::tree::{self, find, list, names, open, text};
use crate::sql::{guarded, has_clock_literal, parse};

/// DDL counts as a write to this name, whose triggers are the event triggers.
pub(super) const EVENT_TRIGGERS: &str = "event triggers";
/// The name that stands for all TRUNCATE triggers, because CASCADE can reach any of them.
pub(super) const TRUNCATE_TRIGGERS: &str = "truncate triggers";
/// The name that stands for all triggers that can fire during a commit.
pub(super) const DEFERRED_TRIGGERS: &str = "deferred triggers";
const COMMIT_SCOPE: &str = "synapsedb.commit_scope";
/// How deeply DO blocks and command strings may nest.
const DEPTH_MAX: u32 = 4;
/// The analysis of a text may compute and parse this multiple of its length, plus [`BUDGET_MIN`] bytes.
const BUDGET_FACTOR: usize = 8;
const BUDGET_MIN: usize = 16 << 10;
/// PostgreSQL's `CURSOR_OPT_HOLD`.
const WITH_HOLD: i64 = 0x20;
/// PostgreSQL's `ShareLock`, the weakest mode that blocks writers.
const SHARE_LOCK: i64 = 5;
/// The weakest mode, which every read takes.
const ACCESS_SHARE_LOCK: i64 = 1;

/// The objects for which no event trigger fires.
const GLOBAL_TYPES: [ObjectType; 5] = [
    ObjectType::ObjectRole,
    ObjectType::ObjectDatabase,
    ObjectType::ObjectTablespace,
    ObjectType::ObjectEventTrigger,
    ObjectType::ObjectParameterAcl,
];

/// How `definitions.sql` starts the source of a routine in another language.
const FOREIGN_SOURCE: &str = "execute unknown(";

/// How code uses an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Access {
    Call,
    /// Any use of a relation, a type or an operator.
    Read,
    /// Also runs the relation's triggers, rules and constraints.
    Write,
    /// Also evaluates the relation's defaults, or advances the sequence.
    Insert,
}

/// The result of analyzing code without a catalog.
#[derive(Debug, Default)]
pub(super) struct Analysis {
    /// Locks may refer to views.
    pub(super) effects: Effects,
    /// The name [`COMPUTED`] stands for any relation.
    pub(super) uses: BTreeSet<(Access, String)>,
    /// The types of the variables, as in [`Fragment::Type`].
    pub(super) types: BTreeSet<(String, bool)>,
    /// The code of a routine has a name whose value can differ between nodes.
    pub(super) is_node_specific: bool,
    depth: u32,
    /// The number of bytes that may still be computed or parsed. Code beyond it has unknown effects.
    budget: usize,
    /// Unknown code has mentioned a command with a SET clause.
    expects_set_clause: bool,
}

impl Analysis {
    fn with_budget_for(code: &str) -> Self {
        Self { budget: BUDGET_FACTOR * code.len() + BUDGET_MIN, ..Self::default() }
    }

    pub(super) fn of_routine(body: &str) -> Self {
        let mut analysis = Self::with_budget_for(body);
        analysis.routine(body);
        analysis.effects.insert_if(has_clock_literal(body.as_bytes()), E::CachesTime);
        let mut words = body.split(|it: char| !it.is_alphanumeric() && it != '_');
        analysis.is_node_specific = words.any(|word| is_node_specific(&word.to_ascii_lowercase()));
        // Agents of earlier releases send the symbol of a C function as its source.
        let is_symbol = body.bytes().all(|it| it.is_ascii_alphanumeric() || it == b'_');
        if is_symbol && analysis.effects.has(&[E::Unknown]) { Self::default() } else { analysis }
    }

    pub(super) fn of_statement(sql: &str) -> Self {
        let mut analysis = Self::with_budget_for(sql);
        analysis.statement(sql);
        analysis
    }

    /// Records code that cannot be analyzed. The code is assumed to do everything that its text mentions.
    pub(super) fn opaque(&mut self, code: &str) {
        self.effects.insert(&[E::Unknown]);
        self.effects.insert_if(mentions_commit_scope(code.as_bytes()), E::MaySetScope);
        let code = code.replace("\\n", " ");
        let tokens = Tokens::of(code.as_bytes());
        for at in 0..tokens.len() {
            let name = tokens.name(at).unwrap_or_default();
            let target = || {
                tokens
                    .qualified(tokens.skip(at + 1, &["from", "table", "only"]))
                    .unwrap_or_default()
                    .1
            };
            self.expects_set_clause |= matches!(name.as_str(), "update" | "alter");
            // A message such as "could not create user" is not a command.
            if !tokens.is(at.saturating_sub(1), &["not", "cannot", "to"]) {
                self.effects.insert_if(changes_globals(&tokens, at, &name), E::ChangesGlobals);
                let creates_table =
                    name == "create" && tokens.is(tokens.skip(at + 1, &["unlogged"]), &["table"]);
                self.effects.insert_if(creates_table, E::CreatesTable);
                let defines =
                    tokens.is(at, &["create", "replace"]) && tokens.is(at + 1, &["procedure"]);
                self.effects.insert_if(defines, E::DefinesProcedure);
            }
            match name.as_str() {
                "into" | "copy" => self.refer(Access::Insert, &target()),
                "update" | "delete" | "truncate" => self.refer(Access::Write, &target()),
                "set" => self.mentioned_set(&tokens, at),
                "set_config" => {
                    let name = tokens.string(at + 2).unwrap_or_default();
                    let name = String::from_utf8_lossy(&name).replace(['%', '{'], COMPUTED);
                    let is_known = !name.is_empty()
                        && !name.contains(COMPUTED)
                        && tokens.is(at + 3, &[",", ":"]);
                    let end = tokens.top_level(at + 1).next().unwrap_or(tokens.len());
                    self.set(&name, is_known, tokens.is(end.saturating_sub(2), &["true"]));
                }
                _ if tokens.is(at + 1, &["("]) => self.refer(Access::Call, &name),
                _ => self.refer(Access::Read, &name),
            }
            if tokens.is(at.saturating_sub(1), &["."]) {
                self.refer(Access::Read, &format!(".{name}"));
            }
        }
        self.strings(&code);
    }

    /// Treats the strings in code as unknown code. Other languages also put strings in double quotes.
    pub(super) fn strings(&mut self, code: &str) {
        let tokens = Tokens::of(if self.depth <= DEPTH_MAX { code.as_bytes() } else { b"" });
        self.depth += 1;
        for at in 0..tokens.len() {
            let string = tokens.string(at).map(|it| String::from_utf8_lossy(&it).into_owned());
            // A comparison with the word "set" does not start a command.
            let is_compared = tokens.is(at.saturating_sub(1), &["=", ">"]);
            if let Some(string) = string.or_else(|| tokens.name(at).filter(|it| it.contains(' ')))
                && !(is_compared && string.eq_ignore_ascii_case("set"))
            {
                self.opaque(&string);
            }
        }
        self.depth -= 1;
    }

    /// Records a SET in unknown code, which may end before the parameter's name does.
    fn mentioned_set(&mut self, tokens: &Tokens<'_>, at: usize) {
        let (mut end, mut name) = (tokens.skip(at + 1, &["session", "local"]), String::new());
        while tokens.is(end + 1, &["."]) {
            name.extend([&tokens.name(end).unwrap_or_default(), "."]);
            end += 2;
        }
        name += &tokens.name(end).unwrap_or(COMPUTED.to_owned());
        let is_known =
            !name.contains(COMPUTED) && (!name.contains('.') || tokens.is(end + 1, &["=", "to"]));
        let is_first = at == 0 || tokens.is(at - 1, &[";", "`"]);
        if is_first && !self.expects_set_clause || name.contains('.') && (is_first || is_known) {
            self.set(&name, is_known, tokens.is(at + 1, &["local"]));
        }
    }

    pub(super) fn refer(&mut self, access: Access, name: &str) {
        let name = if name.contains(COMPUTED) { COMPUTED } else { name };
        if access == Access::Call {
            self.effects.add(&Effects::of_built_in(name));
            self.effects.insert_if(name == COMPUTED, E::Unknown);
        }
        if !name.is_empty() {
            self.uses.insert((access, name.to_owned()));
        }
    }

    fn routine(&mut self, body: &str) {
        self.effects.add(&Effects::of_commit_settings(body.as_bytes()));
        self.depth += 1;
        let (fragments, mut unresolved) = (plpgsql::fragments(body), Vec::new());
        for fragment in &fragments {
            let sql = match fragment {
                Fragment::Static(sql) | Fragment::Dynamic(sql) => sql,
                Fragment::Type(name, is_relation) => {
                    self.types.insert((name.clone(), *is_relation));
                    continue;
                }
            };
            if let (Some(tree), Fragment::Dynamic(_)) = (self.statement(sql), fragment) {
                let targets = &open(&tree[0]["stmt"]).1["target_list"];
                let command = template::evaluate(&open(&targets[0]).1["val"], &mut self.budget);
                let is_computed = command.trim_start().starts_with(UNQUOTED);
                self.effects.insert_if(is_computed, E::ComputesCommand);
                if command.contains(UNQUOTED) {
                    self.effects.insert(&[E::LocksAny, E::NodeLocal]);
                    unresolved.push(sql);
                }
                self.effects.add(&Effects::of_commit_settings(command.as_bytes()));
                self.statement(&command);
            } else {
                unresolved.push(sql);
            }
        }
        self.depth -= 1;
        if self.effects.has(&[E::Unknown]) {
            // Any string constant may become part of a command.
            unresolved.into_iter().for_each(|sql| self.strings(sql));
        }
        self.effects.insert_if(body.starts_with(FOREIGN_SOURCE), E::RunsForeignCode);
    }

    fn statement(&mut self, sql: &str) -> Option<Value> {
        let may_parse = self.depth <= DEPTH_MAX && sql.len() <= self.budget;
        self.budget = self.budget.saturating_sub(sql.len());
        let parsed = may_parse.then(|| guarded(sql, parse).ok()).flatten().flatten();
        let tree = parsed.as_ref().map(tree::of);
        match &tree {
            Some(tree) => self.walk(tree, tree),
            None => self.opaque(sql),
        }
        tree
    }

    fn walk(&mut self, value: &Value, root: &Value) {
        match value {
            Value::String(text) => self.effects.insert_if(text.contains(UNQUOTED), E::Unknown),
            // Unquoted text in the place of a relation, such as TG_TABLE_NAME, is treated as a name.
            Value::Object(fields) if fields.contains_key("relpersistence") => {
                self.refer(Access::Read, text(&value["relname"]));
                self.walk(&value["alias"], root);
            }
            Value::Object(_) | Value::Array(_) => {
                match open(value) {
                    ("", _) => {}
                    (kind, fields) if kind.ends_with("Stmt") => self.command(kind, fields),
                    (kind, fields) => self.expression(kind, fields, root),
                }
                self.clauses(value);
                tree::children(value).for_each(|child| self.walk(child, root));
            }
            Value::Null | Value::Bool(_) | Value::Number(_) => {}
        }
    }

    /// Examines the fields that several kinds of nodes have.
    fn clauses(&mut self, fields: &Value) {
        for (name, value) in fields.as_object().into_iter().flatten() {
            match name.as_str() {
                "locking_clause" if !list(value).is_empty() => {
                    self.effects.insert(&[E::Volatile, E::Writes]);
                    self.lock(&fields["from_clause"], |name| Item::RowLock(name.into()));
                }
                "on_conflict_clause" if !value["where_clause"].is_null() => {
                    let table = text(&fields["relation"]["relname"]);
                    let known = if table.contains(COMPUTED) { "" } else { table };
                    self.effects.insert_item(Item::ConflictLock(known.into()));
                }
                "relation" | "rel" | "view" | "sequence" => {
                    let is_temporary = value["relpersistence"] == "t"
                        || is_temporary_schema(text(&value["schemaname"]));
                    let is_dropped = |key| fields[key] == OnCommitAction::OncommitDrop as i32;
                    let stays = is_temporary && !is_dropped("oncommit") && !is_dropped("on_commit");
                    self.effects.insert_if(stays, E::Holds);
                    self.effects.insert_if(is_temporary, E::CreatesTemporary);
                    self.effects.insert_if(name == "rel", E::Writes);
                }
                "type_name" => self.refer(Access::Read, last_name(&value["names"])),
                _ => {}
            }
        }
    }

    fn command(&mut self, kind: &str, fields: &Value) {
        let ddl = "Create Alter Drop Grant Comment Define Index Reindex Rename View Rule Refresh Composite Sec Import";
        if ddl.split(' ').any(|prefix| kind.starts_with(prefix)) {
            self.refer(Access::Write, EVENT_TRIGGERS);
        }
        self.definition(kind, fields);
        match kind {
            "SelectStmt" | "ExplainStmt" | "VariableShowStmt" | "ConstraintsSetStmt"
            | "FetchStmt" | "ClosePortalStmt" => {}
            "CopyStmt" if fields["is_from"] == false => {}
            "InsertStmt" | "MergeStmt" | "CopyStmt" => {
                self.write(Access::Insert, &fields["relation"])
            }
            "UpdateStmt" | "DeleteStmt" | "RefreshMatViewStmt" => {
                let has_default = !find(&fields["target_list"], "SetToDefault").is_empty();
                self.write(
                    if has_default { Access::Insert } else { Access::Write },
                    &fields["relation"],
                );
            }
            "TruncateStmt" => {
                if fields["behavior"] == DropBehavior::DropCascade as i32 {
                    self.refer(Access::Write, TRUNCATE_TRIGGERS);
                }
                find(fields, "RangeVar").into_iter().for_each(|it| self.write(Access::Write, it));
            }
            "LockStmt" if fields["mode"] == ACCESS_SHARE_LOCK => {}
            "LockStmt" if fields["mode"].as_i64() < Some(SHARE_LOCK) => {
                for name in find(fields, "RangeVar").into_iter().map(|it| text(&it["relname"])) {
                    self.effects.insert_item(Item::WriterLock(name.into()));
                }
            }
            "LockStmt" => {
                self.effects.insert(&[E::NodeLocal]);
                self.lock(fields, |name| Item::TableLock(name.into()));
            }
            "CallStmt" => {
                // The procedure that a routine calls need not be the one that has this name in the catalog.
                self.effects.insert_if(self.depth > 0, E::Commits);
                self.refer(Access::Call, last_name(&fields["funccall"]["funcname"]));
            }
            "DoStmt" => self.block(fields),
            "VariableSetStmt" => {
                let name = text(&fields["name"]);
                let is_transaction = fields["kind"] == VariableSetKind::VarSetMulti as i32
                    && name.starts_with("TRANSACTION");
                if !is_transaction {
                    self.set(name, !name.contains(COMPUTED), fields["is_local"] == true);
                }
            }
            "DeclareCursorStmt" => {
                let holds = fields["options"].as_i64().is_none_or(|bits| bits & WITH_HOLD != 0);
                self.effects.insert_if(holds, E::Holds);
                self.effects.insert_if(holds, E::DefersCode);
            }
            "TransactionStmt" => self.effects.insert_if(self.depth > 0, E::Commits),
            "ListenStmt" | "PrepareStmt" => self.effects.insert(&[E::Holds]),
            "LoadStmt" => self.effects.insert(&[E::Holds, E::HoldsUnlisted]),
            "NotifyStmt" => self.effects.insert(&[E::Writes, E::UsesChannels]),
            "UnlistenStmt" => self.effects.insert(&[E::Releases, E::UsesChannels]),
            "DeallocateStmt" | "DiscardStmt" => self.effects.insert(&[E::Releases]),
            "DropStmt" => self.effects.insert(&[E::Writes, E::Releases]),
            "ExecuteStmt" => self.effects.insert_if(self.depth > 0, E::Unknown),
            "AlterTableStmt" => self.effects.insert(&[E::Writes, E::Draws]),
            _ => self.effects.insert(&[E::Writes]),
        }
    }

    /// Records the objects that a command creates or alters.
    fn definition(&mut self, kind: &str, fields: &Value) {
        let is_global = |key: &&str| GLOBAL_TYPES.iter().any(|it| fields[*key] == *it as i32);
        let changes_globals = ["Role", "Database", "TableSpace", "EventTrig", "Owned"]
            .iter()
            .any(|part| kind.contains(part))
            || ["rename_type", "remove_type", "object_type", "objtype"].iter().any(is_global);
        self.effects.insert_if(changes_globals, E::ChangesGlobals);
        let table = match kind {
            "CreateStmt" => &fields["relation"],
            "CreateTableAsStmt" => &fields["into"]["rel"],
            _ => &Value::Null,
        };
        let is_permanent = matches!(text(&table["relpersistence"]), "p" | "u")
            && !is_temporary_schema(text(&table["schemaname"]));
        self.effects.insert_if(is_permanent, E::CreatesTable);
        let is_procedure = kind == "CreateFunctionStmt" && fields["is_procedure"] == true;
        self.effects.insert_if(is_procedure, E::DefinesProcedure);
        if kind == "CreateTrigStmt" && fields["deferrable"] == true {
            // No catalog contains the trigger yet.
            self.effects.insert(&[E::DefersCode, E::SuppressesWarnings]);
        }
    }

    fn expression(&mut self, kind: &str, fields: &Value, root: &Value) {
        match (kind, last_name(&fields["funcname"]), list(&fields["args"])) {
            ("FuncCall", "set_config", [name, _, is_local]) => {
                let is_local = open(is_local).1["val"]["Boolval"]["boolval"] == true
                    || matches!(template::constant(is_local), Some("t" | "true" | "on"));
                // pg_dump takes the name from pg_settings, which has no custom parameters.
                let is_listed = last_name(&open(name).1["fields"]) == "name"
                    && matches!(find(root, "RangeVar")[..], [only] if only["relname"] == "pg_settings");
                let is_constant = template::constant(name).is_some_and(|it| !it.contains(COMPUTED));
                let name = template::evaluate(name, &mut self.budget);
                let is_known = is_constant && !name.contains(COMPUTED) || is_listed;
                self.set(&name, is_known, is_local);
            }
            ("FuncCall", function @ ("nextval" | "setval"), [sequence, ..]) => {
                self.refer(Access::Call, function);
                let call = open(sequence).1;
                let is_serial = last_name(&call["funcname"]) == "pg_get_serial_sequence";
                let relation = if is_serial { &call["args"][0] } else { sequence };
                self.draw(template::constant(relation), is_serial, function == "setval");
            }
            ("FuncCall", function, _) => self.refer(Access::Call, function),
            // `row.name` and `(value).name` can call a function.
            ("ColumnRef", ..) => {
                if let [_, .., field] = names(&fields["fields"])[..] {
                    self.refer(Access::Read, &format!(".{field}"));
                }
            }
            ("AIndirection", ..) => {
                let fields = names(&fields["indirection"]).into_iter();
                fields
                    .filter(|it| !it.contains(COMPUTED))
                    .for_each(|it| self.refer(Access::Call, it));
            }
            ("AExpr", ..) => self.refer(Access::Read, last_name(&fields["name"])),
            ("SubLink", ..) => self.refer(Access::Read, last_name(&fields["oper_name"])),
            _ => {}
        }
    }

    /// Records a call of `nextval` or `setval` with the name of the sequence or its table, if that is a constant.
    pub(super) fn draw(&mut self, sequence: Option<&str>, is_table: bool, sets: bool) {
        let tokens = Tokens::of(sequence.unwrap_or_default().as_bytes());
        match tokens.qualified(0).filter(|(_, name)| !name.contains(COMPUTED)) {
            Some((_, name)) if is_table => self.refer(Access::Insert, &format!("serial {name}")),
            Some((_, name)) => self.refer(Access::Insert, &name),
            None if sets => self.effects.insert(&[E::DrawsAny, E::SetsAnySequence]),
            None => self.effects.insert(&[E::DrawsAny]),
        }
    }

    fn block(&mut self, fields: &Value) {
        let option = |name: &str| {
            let found = find(fields, "DefElem").into_iter().find(|it| it["defname"] == name);
            found.map(|it| text(&open(&it["arg"]).1["sval"]))
        };
        self.effects.insert(&[E::Volatile]);
        match (option("language"), option("as").unwrap_or_default()) {
            (None | Some("plpgsql"), body) => self.routine(body),
            (Some(_), body) => {
                self.opaque(body);
                self.effects.insert(&[E::RunsForeignCode]);
            }
        }
    }

    fn set(&mut self, name: &str, is_known: bool, is_local: bool) {
        let name = name.to_ascii_lowercase();
        let prefix = name.split(COMPUTED).next().unwrap_or_default();
        self.effects.insert_if(is_known && name == COMMIT_SCOPE, E::SetsScope);
        self.effects.insert_if(!is_known && COMMIT_SCOPE.starts_with(prefix), E::MaySetScope);
        self.effects.insert_if(!is_known, E::ComputesName);
        let may_be_level = !is_known && "client_min_messages".starts_with(prefix);
        self.effects.insert_if(may_be_level, E::SuppressesWarnings);
        let affects_literals = parse_settings::change(name.as_bytes()) == Change::Literals;
        self.effects
            .insert_if(is_known && affects_literals && !name.contains('.'), E::SetsLiterals);
        match (is_local, is_known) {
            // A rollback does not restore the seed.
            _ if name == "seed" => self.effects.insert(&[E::Holds, E::HoldsUnlisted]),
            (true, _) => {
                let affects_parsing =
                    !is_known || parse_settings::change(name.as_bytes()) != Change::Nothing;
                self.effects.insert_if(affects_parsing && !prefix.contains('.'), E::SetsParsing);
                self.effects.insert(&[E::SetsLocally]);
                if is_known && name.contains('.') && name != COMMIT_SCOPE {
                    self.effects.insert_item(Item::LocalSetting(name.into()));
                }
            }
            (false, true) if name.contains('.') => {
                self.effects.insert_item(Item::Setting(name.into()))
            }
            (false, true) => self.effects.insert(&[E::Sets]),
            (false, false) => self.effects.insert(&[E::Sets, E::SetsComputed]),
        }
    }

    fn write(&mut self, access: Access, relation: &Value) {
        self.effects.insert(&[E::Writes]);
        self.effects.insert_if(relation["relname"] == "pg_settings", E::Sets);
        self.refer(access, text(&relation["relname"]));
    }

    fn lock(&mut self, relations: &Value, item: fn(&str) -> Item) {
        for name in find(relations, "RangeVar").into_iter().map(|it| text(&it["relname"])) {
            match name.contains(COMPUTED) {
                true => self.effects.insert(&[E::LocksAny]),
                false => self.effects.insert_item(item(name)),
            }
        }
    }
}

/// Whether the word at a position in unknown code starts a command that may change a global object.
fn changes_globals(tokens: &Tokens<'_>, at: usize, word: &str) -> bool {
    let is_global = |at| {
        tokens.is(at, &["role", "user", "group", "database", "tablespace", "parameter", "owned"])
            || tokens.is(at, &["event"]) && tokens.is(at + 1, &["trigger"])
    };
    match word {
        "create" | "alter" | "drop" | "reassign" => is_global(at + 1),
        "comment" => tokens.is(at + 1, &["on"]) && is_global(at + 2),
        "grant" | "revoke" => {
            let mut statement = (at..tokens.len()).take_while(|at| !tokens.is(*at, &[";"]));
            let on = statement.find(|at| tokens.is(*at, &["on"]));
            on.is_none_or(|on| tokens.is(on + 1, &["database", "tablespace", "parameter"]))
        }
        _ => false,
    }
}

/// A qualified name without its qualifiers.
fn last_name(parts: &Value) -> &str {
    list(parts).last().map_or("", |part| text(&open(part).1["sval"]))
}
