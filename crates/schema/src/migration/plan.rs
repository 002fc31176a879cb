//! Predicts what the statements of migration files lock and rewrite, without running them.
//!
//! The text determines the lock modes, and the catalogs the relations. Whether a column change rewrites a table is
//! tested on an empty temporary copy, in the submitter's session and in a transaction that is rolled back.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use serde::{Deserialize, Serialize};
use synapsedb_pg::conn::Connection;
use synapsedb_pg::quote::{fill, literal};
use synapsedb_pg::sql::impact::{Impact, Lock, LockMode, PROBE_TABLE, Target};
use synapsedb_pg::sql::script::{Kind, ScriptStatement};
use synapsedb_pg::wire::backend::Row;
use utoipa::ToSchema;

use super::history::History;
use super::member::Member;
use super::script::{self, Mode, Script};
use super::submission::Submission;

/// What `POST /schema/jobs` would do.
#[derive(Serialize, Deserialize, ToSchema)]
pub struct PlanBody {
    /// The files, in order.
    pub files: Vec<PlannedFile>,
}

/// The plan of a file.
#[derive(Serialize, Deserialize, ToSchema)]
pub struct PlannedFile {
    /// Its name.
    pub name: String,
    /// Its checksum.
    pub checksum: String,
    /// `pending`, `partial` or `applied`.
    pub state: String,
    /// The number of steps that commit separately. With one, the file is applied completely or not at all.
    pub steps: usize,
    /// The statements that remain to be run, except settings and transaction control.
    pub statements: Vec<PlannedStatement>,
}

/// The plan of a statement.
#[derive(Serialize, Deserialize, ToSchema)]
pub struct PlannedStatement {
    /// The line on which it starts.
    pub line: usize,
    /// Its command tag.
    pub command: String,
    /// The step that it belongs to, counted from 1. Its locks are held until that step ends.
    pub step: usize,
    /// Whether it runs in a transaction block.
    pub transactional: bool,
    /// Its locks on relations that exist before it runs.
    pub locks: Vec<PlannedLock>,
    /// False if it may lock other relations too.
    pub locks_complete: bool,
    /// Whether it reads a whole table to validate a constraint or to build an index.
    pub scans: bool,
    /// Whether it rewrites a table; null if that cannot be determined.
    pub rewrites: Option<bool>,
    /// What else to know.
    pub note: Option<String>,
}

/// A lock on a relation, and on its partitions.
#[derive(Serialize, Deserialize, ToSchema)]
pub struct PlannedLock {
    /// The relation.
    pub relation: String,
    /// The lock mode, such as `ACCESS EXCLUSIVE`.
    pub mode: String,
    /// `reads and writes`, `writes`, `DDL and VACUUM` or `some DDL`.
    pub blocks: String,
    /// The size according to the last VACUUM or ANALYZE; null if the relation does not exist yet.
    pub estimated_bytes: Option<u64>,
}

struct Planner {
    session: Connection,
    /// For each table, the column changes of the earlier statements; `None` once its name has another meaning.
    changes: BTreeMap<String, Option<Vec<String>>>,
}

pub(super) async fn plan(
    member: &Member,
    submission: &Submission,
    scripts: &[Script],
    history: &History,
) -> Result<PlanBody> {
    let session = member.server.log_in(submission, "synapsedb plan").await?;
    let (mut planner, mut files) = (Planner { session, changes: BTreeMap::new() }, Vec::new());
    for script in scripts {
        let start = history.resume_at(script)?;
        let state = start.map_or("applied", |start| if start == 0 { "pending" } else { "partial" });
        let (steps, statements) = match start {
            Some(start) => planner.file(script, start).await?,
            None => (0, Vec::new()),
        };
        let (name, checksum) = (script.name.clone(), script.checksum.clone());
        files.push(PlannedFile { name, checksum, state: state.to_owned(), steps, statements });
    }
    planner.session.close().await;
    Ok(PlanBody { files })
}

impl Planner {
    async fn file(
        &mut self,
        script: &Script,
        start: usize,
    ) -> Result<(usize, Vec<PlannedStatement>)> {
        self.session.query("BEGIN").await?;
        for statement in script.statements[..start].iter().filter(|one| script::is_setting(one)) {
            self.try_setting(statement).await?;
        }
        let (mut step, mut planned) = (0, Vec::new());
        for part in script.parts(start, &BTreeSet::new()) {
            step += usize::from(part.mode != Mode::Settings);
            for statement in &script.statements[part.range] {
                if script::is_setting(statement) {
                    self.try_setting(statement).await?;
                } else if !script::is_boundary(statement) {
                    planned.push(self.statement(statement, step, part.mode).await?);
                }
            }
        }
        self.session.query("ROLLBACK").await?;
        Ok((step, planned))
    }

    /// Settings determine what names and casts mean. One that fails may depend on an earlier statement.
    async fn try_setting(&mut self, statement: &ScriptStatement) -> Result<()> {
        self.session.query("SAVEPOINT setting").await?;
        if self.session.query(&statement.text).await.is_err() {
            self.session.query("ROLLBACK TO setting").await?;
        }
        self.session.query("RELEASE setting").await?;
        Ok(())
    }

    /// Runs statements and undoes them, which also releases their locks. Returns `None` if one fails.
    async fn try_and_undo(&mut self, sql: &str) -> Result<Option<Vec<Row>>> {
        self.session.query("SAVEPOINT trial").await?;
        let rows = self.session.query(sql).await.ok();
        self.session.query("ROLLBACK TO trial; RELEASE trial").await?;
        Ok(rows)
    }

    async fn statement(
        &mut self,
        statement: &ScriptStatement,
        step: usize,
        mode: Mode,
    ) -> Result<PlannedStatement> {
        let impact = Impact::of(&statement.text);
        let (mut locks, mut subject) = (Vec::<(String, LockMode, Option<u64>)>::new(), None);
        for (position, lock) in impact.locks.iter().enumerate() {
            for (relation, bytes) in self.resolve(lock).await? {
                if position == 0 && bytes.is_some() {
                    subject = Some(relation.clone());
                }
                if impact.invalidates_names && lock.target == Target::Itself {
                    self.changes.insert(relation.clone(), None);
                }
                match locks.iter_mut().find(|(known, ..)| *known == relation) {
                    Some((_, mode, _)) => *mode = lock.mode.max(*mode),
                    None => locks.push((relation, lock.mode, bytes)),
                }
            }
        }
        let mut rewrites = impact.rewrites;
        if let Some((table, change)) = subject.zip(impact.probe) {
            rewrites = rewrites.or(self.probe(table, change).await?);
        }
        let note = match statement.kind {
            Kind::Routine => Some("runs as a step of its own if it commits"),
            _ if script::is_maintenance(statement) => {
                Some("the other nodes repeat it later, unless it is a plain VACUUM")
            }
            _ => None,
        };
        Ok(PlannedStatement {
            line: statement.line,
            command: statement.tag.to_owned(),
            step,
            transactional: mode == Mode::Transaction,
            locks: locks.into_iter().map(planned_lock).collect(),
            locks_complete: impact.is_complete,
            scans: impact.scans,
            rewrites,
            note: note.map(str::to_owned),
        })
    }

    /// The relations of a lock with their sizes. A relation that does not exist yet keeps the name from the statement.
    async fn resolve(&mut self, lock: &Lock) -> Result<Vec<(String, Option<u64>)>> {
        let (target, key) = match &lock.target {
            Target::Itself => ("itself", ""),
            Target::Parent => ("parent", ""),
            Target::ForeignKeys(key) => ("foreign keys", key.as_str()),
        };
        let [name, target, key] = [lock.relation.as_str(), target, key].map(literal);
        let sql = fill(
            include_str!("sql/locked_relations.sql"),
            &[("name", &name), ("target", &target), ("key", &key)],
        );
        let rows = self.try_and_undo(&sql).await?.unwrap_or_default();
        let relation = |row: &Row| Some((row.text(0)?.to_owned(), row.text(1)?.parse().ok()));
        let mut relations: Vec<_> = rows.iter().filter_map(relation).collect();
        if relations.is_empty() && lock.target == Target::Itself {
            relations.push((lock.relation.clone(), None));
        }
        Ok(relations)
    }

    /// Whether a column change rewrites a table; `None` if it fails on the copy.
    async fn probe(&mut self, table: String, change: String) -> Result<Option<bool>> {
        let changes = self.changes.entry(table.clone()).or_insert_with(|| Some(Vec::new()));
        let Some(changes) = changes else { return Ok(None) };
        let earlier = changes.join(";\n");
        let places =
            [("copy", PROBE_TABLE), ("table", &table), ("earlier", &earlier), ("change", &change)];
        let sql = fill(include_str!("sql/probe.sql"), &places);
        changes.push(change);
        Ok(match self.try_and_undo(&sql).await?.as_deref() {
            Some([before, after]) => Some(before.text(0) != after.text(0)),
            _ => None,
        })
    }
}

fn planned_lock((relation, mode, estimated_bytes): (String, LockMode, Option<u64>)) -> PlannedLock {
    let blocks = match mode {
        LockMode::AccessExclusive => "reads and writes",
        _ if mode >= LockMode::Share => "writes",
        LockMode::ShareUpdateExclusive => "DDL and VACUUM",
        _ => "some DDL",
    };
    PlannedLock {
        relation,
        mode: mode.name().to_owned(),
        blocks: blocks.to_owned(),
        estimated_bytes,
    }
}
