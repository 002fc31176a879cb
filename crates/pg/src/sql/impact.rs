//! Derives from a statement's text which relations it locks, and whether it scans or rewrites a table.
//!
//! The lock modes follow PostgreSQL's `AlterTableGetLockLevel` and the chapter "Explicit Locking" of its manual.

use pg_query::NodeEnum;
use pg_query::protobuf::{
    AlterTableCmd, AlterTableStmt, AlterTableType, ConstrType, Constraint, CreateStmt,
    DropBehavior, DropStmt, Node, ObjectType, RangeVar, ReindexObjectType, VacuumStmt,
};

use super::script::{options, parse_one, relation_name};
use super::{make_plain, string, tag};

/// The temporary table that [`Impact::probe`] alters.
pub const PROBE_TABLE: &str = "synapsedb_plan";

/// The tag prefixes of statements that take no lock that conflicts with reading or writing a table.
const HARMLESS_TAGS: [&str; 15] = [
    "CREATE",
    "GRANT",
    "REVOKE",
    "SET",
    "RESET",
    "BEGIN",
    "START",
    "COMMIT",
    "SAVEPOINT",
    "RELEASE",
    "ROLLBACK",
    "ALTER ROLE",
    "DROP ROLE",
    "ALTER FUNCTION",
    "ALTER DEFAULT PRIVILEGES",
];
/// The name prefixes of the storage parameters that can be changed under SHARE UPDATE EXCLUSIVE.
const ONLINE_PARAMETERS: [&str; 7] = [
    "fillfactor",
    "autovacuum_",
    "log_autovacuum_",
    "vacuum_",
    "toast_tuple_target",
    "parallel_workers",
    "deduplicate_items",
];

/// PostgreSQL's table lock modes, from the weakest to the strongest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[allow(missing_docs, reason = "PostgreSQL's manual defines them")]
pub enum LockMode {
    AccessShare,
    RowShare,
    RowExclusive,
    ShareUpdateExclusive,
    Share,
    ShareRowExclusive,
    Exclusive,
    AccessExclusive,
}

use LockMode::{AccessExclusive, Share, ShareRowExclusive, ShareUpdateExclusive};

/// A lock that a statement takes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lock {
    /// The quoted name of a relation.
    pub relation: String,
    /// Which relations are locked, relative to `relation`.
    pub target: Target,
    /// The mode.
    pub mode: LockMode,
}

/// The relations that a [`Lock`] applies to. Only the catalogs know those that the statement does not name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Target {
    /// The relation itself.
    Itself,
    /// The table of an index, or the parent of a partition.
    Parent,
    /// The other tables of the foreign keys that have this name or column; of all foreign keys if it is empty.
    ForeignKeys(String),
}

/// A statement's effects on existing relations. Locks that block neither reads, writes nor VACUUM may be omitted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Impact {
    /// The locks. The first is on the relation that the statement is about.
    pub locks: Vec<Lock>,
    /// Whether `locks` is complete. Code, cascades and extension scripts can lock other relations.
    pub is_complete: bool,
    /// Whether the statement reads a whole table, to validate a constraint or to build an index.
    pub scans: bool,
    /// Whether the statement rewrites a table; `None` if the text does not determine that.
    pub rewrites: Option<bool>,
    /// A statement that makes the same column changes to [`PROBE_TABLE`], an empty copy of the table. Running it shows
    /// whether the changes cause a rewrite.
    pub probe: Option<String>,
    /// Whether the names of the locked relations no longer refer to them afterwards.
    pub invalidates_names: bool,
}

impl LockMode {
    const ALL: [(Self, &str); 8] = [
        (Self::AccessShare, "ACCESS SHARE"),
        (Self::RowShare, "ROW SHARE"),
        (Self::RowExclusive, "ROW EXCLUSIVE"),
        (Self::ShareUpdateExclusive, "SHARE UPDATE EXCLUSIVE"),
        (Self::Share, "SHARE"),
        (Self::ShareRowExclusive, "SHARE ROW EXCLUSIVE"),
        (Self::Exclusive, "EXCLUSIVE"),
        (Self::AccessExclusive, "ACCESS EXCLUSIVE"),
    ];

    /// The name in SQL.
    pub fn name(self) -> &'static str {
        Self::ALL[self as usize].1
    }

    /// The mode with PostgreSQL's number, which starts at 1.
    fn from_number(number: i32) -> Self {
        let mode = usize::try_from(number - 1).ok().and_then(|index| Self::ALL.get(index));
        mode.map_or(Self::AccessExclusive, |(mode, _)| *mode)
    }
}

impl Impact {
    /// Analyzes one statement.
    pub fn of(text: &str) -> Self {
        let mut impact = Self {
            locks: Vec::new(),
            is_complete: true,
            scans: false,
            rewrites: Some(false),
            probe: None,
            invalidates_names: false,
        };
        match parse_one(text) {
            Ok(Some(node)) => impact.statement(&node),
            Ok(None) | Err(_) => (impact.is_complete, impact.rewrites) = (false, None),
        }
        impact
    }

    fn lock(&mut self, relation: &Option<RangeVar>, mode: LockMode) {
        self.lock_related(relation, Target::Itself, mode);
    }

    fn lock_related(&mut self, relation: &Option<RangeVar>, target: Target, mode: LockMode) {
        let lock = |relation| Lock { relation: relation_name(relation), target, mode };
        self.locks.extend(relation.as_ref().map(lock));
    }

    fn lock_all(&mut self, relations: &[Node], mode: LockMode) {
        for node in relations {
            match &node.node {
                Some(NodeEnum::RangeVar(relation)) => self.lock(&Some(relation.clone()), mode),
                Some(NodeEnum::VacuumRelation(one)) => self.lock(&one.relation, mode),
                _ => {}
            }
        }
    }

    fn statement(&mut self, node: &NodeEnum) {
        match node {
            NodeEnum::AlterTableStmt(alter) => self.alter_table(alter),
            NodeEnum::CreateStmt(create) => self.create_table(create),
            NodeEnum::DropStmt(drop) => self.drop_objects(drop),
            NodeEnum::IndexStmt(index) => {
                self.lock(
                    &index.relation,
                    if index.concurrent { ShareUpdateExclusive } else { Share },
                );
                self.scans = true;
            }
            NodeEnum::RenameStmt(rename) if rename.relation.is_some() => {
                let kind = rename.rename_type();
                let is_index = kind == ObjectType::ObjectIndex;
                self.lock(
                    &rename.relation,
                    if is_index { ShareUpdateExclusive } else { AccessExclusive },
                );
                self.invalidates_names = kind == ObjectType::ObjectTable;
                if kind == ObjectType::ObjectColumn {
                    let relation = Some(probe_table());
                    let copy = pg_query::protobuf::RenameStmt { relation, ..(**rename).clone() };
                    self.probe =
                        NodeEnum::RenameStmt(Box::new(copy)).deparse(Default::default()).ok();
                }
            }
            NodeEnum::AlterObjectSchemaStmt(alter) if alter.relation.is_some() => {
                self.lock(&alter.relation, AccessExclusive);
                self.invalidates_names = true;
            }
            NodeEnum::TruncateStmt(truncate) => {
                self.lock_all(&truncate.relations, AccessExclusive);
                self.is_complete = truncate.behavior() != DropBehavior::DropCascade;
            }
            NodeEnum::LockStmt(lock) => {
                self.lock_all(&lock.relations, LockMode::from_number(lock.mode));
            }
            NodeEnum::CreateTrigStmt(create) => self.lock(&create.relation, ShareRowExclusive),
            NodeEnum::RuleStmt(rule) => self.lock(&rule.relation, AccessExclusive),
            NodeEnum::CreatePolicyStmt(create) => self.lock(&create.table, AccessExclusive),
            NodeEnum::AlterPolicyStmt(alter) => self.lock(&alter.table, AccessExclusive),
            NodeEnum::ViewStmt(view) if view.replace => self.lock(&view.view, AccessExclusive),
            NodeEnum::AlterSeqStmt(alter) => self.lock(&alter.sequence, ShareRowExclusive),
            NodeEnum::CreateStatsStmt(create) => {
                self.lock_all(&create.relations, ShareUpdateExclusive)
            }
            NodeEnum::CommentStmt(comment) => {
                let object = comment.object.as_deref();
                let relation = match comment.objtype() {
                    ObjectType::ObjectTable => object.and_then(|name| named_relation(name, 0)),
                    ObjectType::ObjectColumn => object.and_then(|name| named_relation(name, 1)),
                    _ => None,
                };
                self.lock(&relation, ShareUpdateExclusive);
            }
            NodeEnum::InsertStmt(insert) => self.lock(&insert.relation, LockMode::RowExclusive),
            NodeEnum::UpdateStmt(update) => self.lock(&update.relation, LockMode::RowExclusive),
            NodeEnum::DeleteStmt(delete) => self.lock(&delete.relation, LockMode::RowExclusive),
            NodeEnum::MergeStmt(merge) => self.lock(&merge.relation, LockMode::RowExclusive),
            NodeEnum::CopyStmt(copy) if copy.is_from => {
                self.lock(&copy.relation, LockMode::RowExclusive)
            }
            NodeEnum::AlterEnumStmt(_) | NodeEnum::ConstraintsSetStmt(_) => {}
            _ => self.maintenance(node),
        }
    }

    fn maintenance(&mut self, node: &NodeEnum) {
        match node {
            NodeEnum::VacuumStmt(vacuum) => self.vacuum(vacuum),
            NodeEnum::ClusterStmt(cluster) => {
                self.lock(&cluster.relation, AccessExclusive);
                (self.is_complete, self.rewrites) = (cluster.relation.is_some(), Some(true));
            }
            NodeEnum::ReindexStmt(reindex) => {
                let is_concurrent = make_plain(&mut node.clone());
                let is_index = reindex.kind() == ReindexObjectType::ReindexObjectIndex;
                let target = if is_index { Target::Parent } else { Target::Itself };
                // Planning a query locks every index of its tables, so a plain REINDEX blocks reads too.
                let mode = if is_concurrent { ShareUpdateExclusive } else { Share };
                self.lock_related(&reindex.relation, target, mode);
                if is_index && !is_concurrent {
                    self.lock(&reindex.relation, AccessExclusive);
                }
                self.is_complete = reindex.relation.is_some() && (is_index || is_concurrent);
                self.scans = true;
            }
            NodeEnum::RefreshMatViewStmt(refresh) => {
                let mode = if refresh.concurrent { LockMode::Exclusive } else { AccessExclusive };
                self.lock(&refresh.relation, mode);
                self.rewrites = Some(!refresh.concurrent);
            }
            NodeEnum::CreateExtensionStmt(_) | NodeEnum::CreatePublicationStmt(_) => {
                self.is_complete = false;
            }
            _ if HARMLESS_TAGS.iter().any(|start| tag::of(node).starts_with(start)) => {}
            NodeEnum::AlterOwnerStmt(_) | NodeEnum::RenameStmt(_) => {}
            _ => (self.is_complete, self.rewrites) = (false, None),
        }
    }

    fn vacuum(&mut self, vacuum: &VacuumStmt) {
        let full = options(&vacuum.options).find(|option| option.defname == "full");
        self.lock_all(
            &vacuum.rels,
            if full.is_some() { AccessExclusive } else { ShareUpdateExclusive },
        );
        self.is_complete = !vacuum.rels.is_empty();
        self.rewrites = full.map_or(Some(false), |full| full.arg.is_none().then_some(true));
    }

    fn create_table(&mut self, create: &CreateStmt) {
        let is_partition = create.partbound.is_some();
        self.lock_all(
            &create.inh_relations,
            if is_partition { AccessExclusive } else { ShareUpdateExclusive },
        );
        for constraint in create.table_elts.iter().flat_map(constraints) {
            self.lock(&constraint.pktable, ShareRowExclusive);
        }
    }

    fn drop_objects(&mut self, drop: &DropStmt) {
        self.is_complete = drop.behavior() != DropBehavior::DropCascade;
        for object in &drop.objects {
            let relation = named_relation(object, 0);
            match drop.remove_type() {
                ObjectType::ObjectIndex => {
                    let mode = if drop.concurrent { ShareUpdateExclusive } else { AccessExclusive };
                    self.lock_related(&relation, Target::Parent, mode);
                }
                ObjectType::ObjectTable => {
                    for target in
                        [Target::Itself, Target::Parent, Target::ForeignKeys(String::new())]
                    {
                        self.lock_related(&relation, target, AccessExclusive);
                    }
                    self.invalidates_names = true;
                }
                ObjectType::ObjectView
                | ObjectType::ObjectMatview
                | ObjectType::ObjectSequence
                | ObjectType::ObjectForeignTable => self.lock(&relation, AccessExclusive),
                ObjectType::ObjectTrigger | ObjectType::ObjectRule | ObjectType::ObjectPolicy => {
                    self.lock(&named_relation(object, 1), AccessExclusive);
                }
                ObjectType::ObjectExtension | ObjectType::ObjectStatisticExt => {
                    self.is_complete = false;
                }
                _ => {}
            }
        }
    }

    fn alter_table(&mut self, alter: &AlterTableStmt) {
        let mut probed = Vec::new();
        for node in &alter.cmds {
            let Some(NodeEnum::AlterTableCmd(command)) = &node.node else { continue };
            self.lock(&alter.relation, subcommand_mode(command));
            self.subcommand(&alter.relation, command);
            probed.extend(column_change(command));
        }
        if alter.objtype() == ObjectType::ObjectType {
            self.is_complete = false;
        } else if !probed.is_empty() {
            let copy =
                AlterTableStmt { relation: Some(probe_table()), cmds: probed, ..alter.clone() };
            self.probe = NodeEnum::AlterTableStmt(copy).deparse(Default::default()).ok();
        }
    }

    /// Everything but the lock on the altered table.
    fn subcommand(&mut self, table: &Option<RangeVar>, command: &AlterTableCmd) {
        use AlterTableType as Type;
        self.is_complete &= command.behavior() != DropBehavior::DropCascade;
        let added = command.def.as_deref().map(constraints).unwrap_or_default();
        let has_default = added.iter().any(|one| one.raw_expr.is_some());
        for constraint in added {
            self.lock(&constraint.pktable, ShareRowExclusive);
            let is_new_column = command.subtype() == Type::AtAddColumn;
            self.scans |= match constraint.contype() {
                ConstrType::ConstrPrimary | ConstrType::ConstrExclusion => true,
                ConstrType::ConstrUnique => constraint.indexname.is_empty(),
                ConstrType::ConstrForeign if is_new_column => has_default,
                ConstrType::ConstrCheck | ConstrType::ConstrForeign => !constraint.skip_validation,
                ConstrType::ConstrNotnull => !is_new_column && !constraint.skip_validation,
                _ => false,
            };
        }
        match command.def.as_ref().and_then(|node| node.node.as_ref()) {
            Some(NodeEnum::PartitionCmd(partition)) => self.lock(&partition.name, AccessExclusive),
            Some(NodeEnum::RangeVar(parent)) if command.subtype() == Type::AtAddInherit => {
                self.lock(&Some(parent.clone()), ShareUpdateExclusive);
            }
            _ => {}
        }
        if matches!(
            command.subtype(),
            Type::AtDropConstraint | Type::AtDropColumn | Type::AtAlterColumnType
        ) {
            self.lock_related(table, Target::ForeignKeys(command.name.clone()), AccessExclusive);
        }
        match command.subtype() {
            Type::AtSetNotNull | Type::AtValidateConstraint => self.scans = true,
            // The default partition and the tables of foreign keys are locked too.
            Type::AtAttachPartition => (self.scans, self.is_complete) = (true, false),
            Type::AtDetachPartition | Type::AtDetachPartitionFinalize => self.is_complete = false,
            Type::AtSetExpression | Type::AtSetTableSpace => self.rewrites = Some(true),
            Type::AtSetLogged | Type::AtSetUnLogged | Type::AtSetAccessMethod => {
                self.rewrites = Some(true)
            }
            Type::AtAddColumn | Type::AtAlterColumnType if self.rewrites == Some(false) => {
                self.rewrites = None
            }
            _ => {}
        }
    }
}

fn subcommand_mode(command: &AlterTableCmd) -> LockMode {
    use AlterTableType as Type;
    match (command.subtype(), command.def.as_ref().and_then(|node| node.node.as_ref())) {
        (
            Type::AtSetStatistics
            | Type::AtSetOptions
            | Type::AtResetOptions
            | Type::AtClusterOn
            | Type::AtDropCluster
            | Type::AtValidateConstraint
            | Type::AtAttachPartition
            | Type::AtDetachPartitionFinalize,
            _,
        ) => ShareUpdateExclusive,
        (Type::AtDetachPartition, Some(NodeEnum::PartitionCmd(detach))) if detach.concurrent => {
            ShareUpdateExclusive
        }
        (Type::AtSetRelOptions | Type::AtResetRelOptions, Some(NodeEnum::List(list)))
            if options(&list.items).all(|option| {
                ONLINE_PARAMETERS.iter().any(|start| option.defname.starts_with(start))
            }) =>
        {
            ShareUpdateExclusive
        }
        (Type::AtAddConstraint, Some(NodeEnum::Constraint(constraint)))
            if constraint.pktable.is_some() =>
        {
            ShareRowExclusive
        }
        (
            Type::AtEnableTrig
            | Type::AtEnableAlwaysTrig
            | Type::AtEnableReplicaTrig
            | Type::AtEnableTrigAll
            | Type::AtEnableTrigUser
            | Type::AtDisableTrig
            | Type::AtDisableTrigAll
            | Type::AtDisableTrigUser,
            _,
        ) => ShareRowExclusive,
        _ => AccessExclusive,
    }
}

/// The constraints of a column definition, or a table constraint.
fn constraints(node: &Node) -> Vec<&Constraint> {
    match &node.node {
        Some(NodeEnum::Constraint(constraint)) => vec![&**constraint],
        Some(NodeEnum::ColumnDef(column)) => {
            column.constraints.iter().flat_map(constraints).collect()
        }
        _ => Vec::new(),
    }
}

/// A subcommand that changes a column, without the constraints that involve indexes or other tables.
fn column_change(command: &AlterTableCmd) -> Option<Node> {
    use AlterTableType as Type;
    if !matches!(
        command.subtype(),
        Type::AtAddColumn | Type::AtAlterColumnType | Type::AtDropColumn
    ) {
        return None;
    }
    let mut command = command.clone();
    if let Some(NodeEnum::ColumnDef(column)) =
        command.def.as_mut().and_then(|def| def.node.as_mut())
    {
        let kept =
            [ConstrType::ConstrDefault, ConstrType::ConstrIdentity, ConstrType::ConstrGenerated];
        column
            .constraints
            .retain(|node| constraints(node).iter().all(|one| kept.contains(&one.contype())));
    }
    Some(Node { node: Some(NodeEnum::AlterTableCmd(Box::new(command))) })
}

/// The relation in a list of names, of which the last `extra` name something within the relation.
fn named_relation(object: &Node, extra: usize) -> Option<RangeVar> {
    let Some(NodeEnum::List(list)) = &object.node else { return None };
    let mut names = list.items.iter().rev().skip(extra).filter_map(string).map(str::to_owned);
    let relname = names.next()?;
    Some(RangeVar { relname, schemaname: names.next().unwrap_or_default(), ..RangeVar::default() })
}

fn probe_table() -> RangeVar {
    RangeVar {
        schemaname: "pg_temp".to_owned(),
        relname: PROBE_TABLE.to_owned(),
        inh: true,
        relpersistence: "p".to_owned(),
        ..RangeVar::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn summary(text: &str) -> String {
        let impact = Impact::of(text);
        let own = impact.locks.iter().filter(|lock| lock.target == Target::Itself);
        let mut parts: Vec<_> =
            own.map(|lock| format!("{} {}", lock.mode.name(), lock.relation)).collect();
        parts.extend(impact.scans.then(|| "scan".to_owned()));
        parts.extend(
            impact
                .rewrites
                .map_or(Some("rewrite?"), |is| is.then_some("rewrite"))
                .map(String::from),
        );
        parts.extend((!impact.is_complete).then(|| "more".to_owned()));
        parts.join(", ").replace('"', "")
    }

    #[test]
    fn locks_follow_postgresql() {
        for (text, expected) in [
            ("create table t (a int references s.u)", "SHARE ROW EXCLUSIVE s.u"),
            ("create index on t (a)", "SHARE t, scan"),
            ("create index concurrently on t (a)", "SHARE UPDATE EXCLUSIVE t, scan"),
            ("alter table t add check (a > 0)", "ACCESS EXCLUSIVE t, scan"),
            (
                "alter table t add foreign key (a) references u not valid",
                "SHARE ROW EXCLUSIVE t, SHARE ROW EXCLUSIVE u",
            ),
            ("alter table t set (fillfactor = 50)", "SHARE UPDATE EXCLUSIVE t"),
            ("alter table t alter a type bigint", "ACCESS EXCLUSIVE t, rewrite?"),
            ("drop trigger g on s.t cascade", "ACCESS EXCLUSIVE s.t, more"),
            ("lock t in share mode", "SHARE t"),
            ("vacuum full t", "ACCESS EXCLUSIVE t, rewrite"),
            ("grant select on t to public", ""),
            ("do $$ begin end $$", "rewrite?, more"),
        ] {
            assert_eq!(summary(text), expected, "{text}");
        }
    }

    #[test]
    fn the_probe_statement_alters_a_temporary_copy_and_omits_foreign_keys() {
        let text =
            "alter table t add b int default 1 references u, add foreign key (a) references v";
        let expected = "ALTER TABLE pg_temp.synapsedb_plan ADD COLUMN b int DEFAULT 1";
        assert_eq!(Impact::of(text).probe.as_deref(), Some(expected));
    }
}
