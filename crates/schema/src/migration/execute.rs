//! The first step of a migration job: runs the files on this node, starting where the history ends.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::anyhow;
use synapsedb_cluster::maintenance_service::{MaintenanceCommand, MaintenanceContext};
use synapsedb_jobs::{Assignment, StepError};
use synapsedb_pg::conn::Connection;
use synapsedb_pg::quote::{fill, literal};
use synapsedb_pg::sql::maintenance;
use synapsedb_pg::sql::script::{Kind, ScriptStatement};
use synapsedb_pg::{Error, ErrorKind};

use super::member::Member;
use super::recovery::{self, Checkpoint, Interrupted, Recovered};
use super::script::{self, Mode, Part, Script};
use super::server::{IndexBuild, Leftover};
use super::submission::Submission;

/// A job fails when the weights of its temporary failures on one node exceed this.
const RETRY_WEIGHT_MAX: u32 = 60;
/// The weight of a lost connection. The statement itself might have crashed the server.
const DISCONNECT_WEIGHT: u32 = 10;
/// How much of the server's error a result contains, so that the advice after it is not truncated.
const ERROR_CHARS_MAX: usize = 700;

/// Why the files did not run to the end.
enum Halt {
    /// The job must stop.
    Stopped,
    /// The job fails with this message.
    Failed(String),
    /// The statement with this index in the named file must run outside a transaction block.
    NeedsStandalone(String, usize),
    Retry(anyhow::Error),
}

/// The execution of one file.
struct Run<'a> {
    member: &'a Member,
    step: &'a Assignment,
    submission: &'a Submission,
    script: &'a Script,
    /// The statements of the earlier files and of all files, for the progress.
    counts: (usize, usize),
    interrupted: Option<&'a Interrupted>,
    session: Connection,
    /// The commands that the other nodes must repeat when the current part has committed.
    repeated: Vec<MaintenanceCommand>,
}

pub(super) async fn run(member: &Member, step: &Assignment) -> Result<String, StepError> {
    let job = step.job.id.as_str();
    let submission = member.submission(job).await?;
    let scripts = script::parse_all(submission.files.clone()).await;
    let scripts = scripts.map_err(|error| StepError::Failed(format!("{error:#}")))?;
    let (mut standalone, mut failure, mut has_recovered) = (BTreeMap::new(), None::<String>, false);
    loop {
        // Recovery terminates sessions, which might belong to the successor of a stale attempt.
        let Some(has_begun) =
            step.current(&member.jobs.table()).map(|job| job.checkpoint.is_some())
        else {
            return Err(StepError::Cancelled("the step was reassigned".to_owned()));
        };
        let recovered = match recovery::recover(member, job, has_recovered).await {
            Err(error) if failure.is_some() => {
                return Err(StepError::Failed(format!(
                    "{}. Could not determine what is applied ({error:#}); see `synapsedb schema ls`",
                    failure.unwrap_or_default()
                )));
            }
            Err(_) if step.must_stop() && !has_begun => {
                return Err(StepError::Cancelled("Nothing was changed".to_owned()));
            }
            recovered => recovered?,
        };
        has_recovered = true;
        let is_built = recovered.interrupted.as_ref().is_some_and(is_built);
        if has_begun && (failure.is_some() || step.must_stop()) {
            withdraw_announcement(member, step, &scripts, &recovered).await;
        }
        if let Some(failure) = failure {
            return Err(StepError::Failed(format!(
                "{failure}. {}",
                describe(&recovered, &scripts)
            )));
        }
        // A finished index is recorded first, or the next job would fail to create it.
        if step.must_stop() && !is_built {
            return Err(StepError::Cancelled(describe(&recovered, &scripts)));
        }
        if let Err(error) = member.check(&scripts, &recovered.history).await {
            return Err(StepError::Failed(format!("{error:#}. No further statements were run")));
        }
        if let Some(Interrupted { file, index, .. }) = &recovered.interrupted {
            standalone.entry(file.clone()).or_insert_with(BTreeSet::new).insert(*index);
        }
        match run_files(member, step, &submission, &scripts, &recovered, &standalone).await {
            Ok(()) => return Ok(summary(member, job, &scripts).await?),
            Err(Halt::Stopped) => {}
            Err(Halt::Failed(message)) => failure = Some(message),
            Err(Halt::NeedsStandalone(file, index)) => {
                standalone.entry(file).or_default().insert(index);
            }
            Err(Halt::Retry(error)) => return Err(StepError::Retry(error)),
        }
    }
}

/// Resets the checkpoint to the job's last commit, or empties it. Otherwise later jobs would wait for this node
/// whenever it is down, because of a part that never committed.
async fn withdraw_announcement(
    member: &Member,
    step: &Assignment,
    scripts: &[Script],
    recovered: &Recovered,
) {
    if let Some(Interrupted { file, index, leftover, .. }) = &recovered.interrupted {
        let script = scripts.iter().find(|script| script.name == *file);
        let statement = script.and_then(|script| script.statements.get(*index));
        // The statement may have had an effect.
        if *leftover != Leftover::Nothing || statement.is_some_and(|one| one.kind == Kind::Routine)
        {
            return;
        }
    }
    let identity = &member.cluster.identity;
    let mut recorded = scripts.iter().filter_map(|script| recovered.history.0.get(&script.name));
    let last = recorded.rfind(|one| one.job == step.job.id).map(|one| Checkpoint {
        node: identity.node,
        incarnation: identity.incarnation,
        file: one.name.clone(),
        statements: one.statements,
        is_complete: one.complete,
        standalone: None,
        build: None,
    });
    let Ok(data) = last.as_ref().map(serde_json::to_string).transpose() else { return };
    // If this fails, the earlier checkpoint remains, which is safe.
    let _ = member.jobs.checkpoint(step, data.unwrap_or_default()).await;
}

async fn run_files(
    member: &Member,
    step: &Assignment,
    submission: &Submission,
    scripts: &[Script],
    recovered: &Recovered,
    standalone: &BTreeMap<String, BTreeSet<usize>>,
) -> Result<(), Halt> {
    let (mut before, total) = (0, scripts.iter().map(|script| script.statements.len()).sum());
    for script in scripts {
        let counts = (before, total);
        before += script.statements.len();
        let Some(start) = recovered.history.resume_at(script).map_err(Halt::Retry)? else {
            continue;
        };
        let session = member.server.log_in(submission, "synapsedb migration").await;
        let session = session.map_err(|error| match error.kind() {
            ErrorKind::Authentication => Halt::Failed(error.to_string()),
            _ => judge(member, step, &script.name, &error),
        })?;
        let pid = session.backend_pid();
        member.server.authorize(pid, script, &step.job.id).await.map_err(Halt::Retry)?;
        let interrupted = recovered.interrupted.as_ref().filter(|one| one.file == script.name);
        let mut run = Run {
            member,
            step,
            submission,
            script,
            counts,
            interrupted,
            session,
            repeated: Vec::new(),
        };
        let parts = script.parts(start, standalone.get(&script.name).unwrap_or(&BTreeSet::new()));
        run.restore_session(start).await?;
        for part in &parts {
            run.run_part(part).await?;
            if !run.repeated.is_empty() {
                member
                    .maintenance
                    .repeat(member.cluster.identity.node, std::mem::take(&mut run.repeated));
            }
        }
        run.session.close().await;
    }
    Ok(())
}

impl Run<'_> {
    /// Repeats the settings of the statements that are already applied.
    async fn restore_session(&mut self, applied: usize) -> Result<(), Halt> {
        let script = self.script;
        for (index, statement) in script.statements[..applied].iter().enumerate() {
            if script::is_setting(statement) {
                self.setting(index).await?;
            }
        }
        // The name of a lost temporary table might refer to a permanent one.
        for statement in &script.statements[..applied] {
            let Kind::TemporaryTable(table) = &statement.kind else { continue };
            let uses = |later: &&ScriptStatement| mentions(&later.text, table);
            let first_use = script.statements[applied..].iter().find(uses);
            if let Some(later) = first_use.filter(|later| later.kind != statement.kind) {
                return Err(Halt::Failed(format!(
                    "{}, line {}: temporary table \"{table}\" from line {} was lost with its session; create it again \
                     before this line",
                    script.name, later.line, statement.line
                )));
            }
        }
        Ok(())
    }

    async fn run_part(&mut self, part: &Part) -> Result<(), Halt> {
        let script = self.script;
        let is_run = |index: &usize| !script::is_boundary(&script.statements[*index]);
        match part.mode {
            Mode::Settings => {
                for index in part.range.clone().filter(is_run) {
                    self.setting(index).await?;
                }
                Ok(())
            }
            Mode::Standalone => {
                self.standalone(part).await?;
                self.record(part).await
            }
            Mode::Transaction => {
                let own =
                    script.statements.get(part.range.start).filter(|one| one.kind == Kind::Begin);
                self.control(own.map_or("BEGIN", |begin| &begin.text)).await?;
                for index in part.range.clone().filter(is_run) {
                    if let Err(error) = self.statement(index).await? {
                        let needs_commit = matches!(error.sqlstate(), Some("25001" | "2D000"));
                        let is_movable = !script::is_setting(&script.statements[index]);
                        return Err(
                            match needs_commit && is_movable && script.can_stand_alone(index) {
                                true => Halt::NeedsStandalone(script.name.clone(), index),
                                false => self.judge(Some(index), &error),
                            },
                        );
                    }
                }
                // Deferred constraints fail before the commit is announced.
                self.control("SET CONSTRAINTS ALL IMMEDIATE").await?;
                self.announce(part, None).await?;
                self.record(part).await?;
                self.control("COMMIT").await
            }
        }
    }

    async fn standalone(&mut self, part: &Part) -> Result<(), Halt> {
        let (script, index) = (self.script, part.range.start);
        let statement = &script.statements[index];
        let place = format!("{}, line {}", script.name, statement.line);
        let interrupted = self.interrupted.filter(|one| one.index == index);
        match interrupted.map(|one| &one.leftover) {
            Some(Leftover::ValidIndex) => return Ok(()),
            Some(Leftover::InvalidIndex(name)) => {
                return Err(Halt::Retry(anyhow!(
                    "could not drop invalid index {name}: its table is in use"
                )));
            }
            Some(Leftover::Nothing) if statement.kind == Kind::Routine => {
                return Err(Halt::Failed(format!("{place}: {} was interrupted", statement.tag)));
            }
            Some(Leftover::Nothing) | None => {}
        }
        let build = match &statement.kind {
            Kind::ConcurrentIndex { table, name } => {
                self.describe_build(&place, table, name).await?
            }
            _ => None,
        };
        self.announce(part, build).await?;
        // After an interruption, these errors mean that the index was already dropped or the partition detached.
        let is_repeated = |error: &Error| {
            let found = (statement.tag, error.sqlstate());
            interrupted.is_some()
                && matches!(found, ("DROP INDEX", Some("42704")) | ("ALTER TABLE", Some("42P01")))
        };
        match self.statement(index).await? {
            Err(error) if !is_repeated(&error) => Err(self.judge(Some(index), &error)),
            Ok(()) | Err(_) => Ok(()),
        }
    }

    async fn describe_build(
        &mut self,
        place: &str,
        table: &str,
        name: &str,
    ) -> Result<Option<IndexBuild>, Halt> {
        let (table_literal, name_literal) = (literal(table), literal(name));
        let sql = fill(
            include_str!("sql/indexes.sql"),
            &[("table", &table_literal), ("name", &name_literal)],
        );
        let rows = self.session.query(&sql).await.map_err(|error| self.judge(None, &error))?;
        let Some(row) = rows.first() else { return Ok(None) };
        // IF NOT EXISTS would accept an invalid index.
        if row.text(2) == Some("t") {
            let node = self.member.cluster.identity.node;
            return Err(Halt::Failed(format!(
                "{place}: index \"{name}\" exists on node {node} but is invalid; drop it there"
            )));
        }
        let oids = |column| {
            row.text(column).unwrap_or_default().split(' ').filter_map(|oid| oid.parse().ok())
        };
        Ok(oids(0).next().map(|table| IndexBuild {
            role: self.submission.role.clone(),
            table,
            name: name.to_owned(),
            earlier_indexes: oids(1).collect(),
        }))
    }

    /// Saves a checkpoint. This fails if the step is no longer this node's.
    async fn announce(&mut self, part: &Part, build: Option<IndexBuild>) -> Result<(), Halt> {
        if self.step.must_stop() {
            return Err(Halt::Stopped);
        }
        let identity = &self.member.cluster.identity;
        let checkpoint = Checkpoint {
            node: identity.node,
            incarnation: identity.incarnation,
            file: self.script.name.clone(),
            statements: part.applied,
            is_complete: part.applied == self.script.statements.len(),
            standalone: (part.mode == Mode::Standalone).then_some(part.range.start),
            build,
        };
        let data = serde_json::to_string(&checkpoint).map_err(|error| Halt::Retry(error.into()))?;
        self.member
            .jobs
            .checkpoint(self.step, data)
            .await
            .map_err(|error| Halt::Retry(error.into()))
    }

    async fn record(&mut self, part: &Part) -> Result<(), Halt> {
        let checksum = literal(self.script.prefix_checksum(part.applied).unwrap_or_default());
        let is_complete = (part.applied == self.script.statements.len()).to_string();
        let count = part.applied.to_string();
        let places = [
            ("statements", count.as_str()),
            ("checksum", &checksum),
            ("is_complete", &is_complete),
        ];
        let sql = fill(include_str!("sql/record.sql"), &places);
        self.session.execute(&sql, None).await.map_err(|error| self.judge(None, &error))
    }

    /// Runs a statement of the file, unless the job must stop.
    async fn statement(&mut self, index: usize) -> Result<Result<(), Error>, Halt> {
        let (script, (before, total)) = (self.script, self.counts);
        let ScriptStatement { line, text, tag, copy_data, .. } = &script.statements[index];
        let activity = format!("{}, line {line}: {tag}", script.name);
        self.step.report((before + index) as u64, total as u64, activity);
        if script::is_maintenance(&script.statements[index]) {
            self.note_maintenance(text).await.map_err(|error| self.judge(Some(index), &error))?;
        }
        tokio::select! {
            biased;
            () = self.step.stopped() => Err(Halt::Stopped),
            result = self.session.execute(text, copy_data.as_deref()) => Ok(result),
        }
    }

    async fn note_maintenance(&mut self, text: &str) -> Result<(), Error> {
        let statements = maintenance::statements(text.as_bytes());
        let Some(query) = MaintenanceContext::query(&statements) else { return Ok(()) };
        let rows = self.session.query(&query).await?;
        if let Some(context) = rows.first().and_then(|row| MaintenanceContext::decode(row.text(1)?))
        {
            let database = self.member.cluster.raft.database();
            self.repeated
                .extend(statements.into_iter().flat_map(|one| context.commands(database, one)));
        }
        Ok(())
    }

    async fn setting(&mut self, index: usize) -> Result<(), Halt> {
        let result = self.session.execute(&self.script.statements[index].text, None).await;
        result.map_err(|error| self.judge(Some(index), &error))
    }

    async fn control(&mut self, sql: &str) -> Result<(), Halt> {
        let result = tokio::select! {
            biased;
            () = self.step.stopped() => return Err(Halt::Stopped),
            result = self.session.execute(sql, None) => result,
        };
        result.map_err(|error| self.judge(None, &error))
    }

    fn judge(&self, index: Option<usize>, error: &Error) -> Halt {
        let position = error.server_error().and_then(|error| error.position);
        let line = index
            .map(|index| format!(", line {}", self.script.statements[index].line_at(position)));
        let place = format!("{}{}", self.script.name, line.unwrap_or_default());
        judge(self.member, self.step, &place, error)
    }
}

/// Decides whether an error is worth another attempt.
fn judge(member: &Member, step: &Assignment, place: &str, error: &Error) -> Halt {
    let weight = match error.sqlstate() {
        Some("40001" | "40P01" | "53300" | "57P03") => 1,
        Some("57P01" | "57P02" | "08006") => DISCONNECT_WEIGHT,
        None if error.is_transient() => DISCONNECT_WEIGHT,
        Some(_) | None => RETRY_WEIGHT_MAX + 1,
    };
    let mut retries = member.retries.lock();
    if retries.0 != step.job.id {
        *retries = (step.job.id.clone(), 0);
    }
    retries.1 = retries.1.saturating_add(weight);
    if retries.1 <= RETRY_WEIGHT_MAX {
        // The server's message is omitted, because this error is logged and the message can quote the file.
        let cause = error
            .sqlstate()
            .map_or("connection lost".to_owned(), |code| format!("SQLSTATE {code}"));
        return Halt::Retry(anyhow!("{place}: {cause}"));
    }
    let text: String = error.to_string().chars().take(ERROR_CHARS_MAX).collect();
    Halt::Failed(format!("{place}: {text}"))
}

/// Whether the text contains a name that is not part of a longer word.
fn mentions(text: &str, name: &str) -> bool {
    let (text, name) = (text.to_lowercase(), name.to_lowercase());
    let is_word = |character: char| character.is_alphanumeric() || character == '_';
    text.match_indices(&name).any(|(start, _)| {
        !text[..start].ends_with(is_word) && !text[start + name.len()..].starts_with(is_word)
    })
}

fn is_built(interrupted: &Interrupted) -> bool {
    interrupted.leftover == Leftover::ValidIndex
}

/// Describes how much of the migration is applied after a failure or a cancellation.
fn describe(recovered: &Recovered, scripts: &[Script]) -> String {
    let remark = recovered.interrupted.as_ref().and_then(|Interrupted { file, index, node, leftover }| {
        let statement = scripts.iter().find(|script| script.name == *file)?.statements.get(*index)?;
        match leftover {
            Leftover::InvalidIndex(name) => Some(format!("Drop the invalid index {name} on node {node}. ")),
            _ if statement.kind == Kind::Routine => Some(format!(
                "The {} on line {} may have committed some of its work, and will run from its beginning. ",
                statement.tag, statement.line
            )),
            Leftover::Nothing | Leftover::ValidIndex => None,
        }
    });
    format!("{}{}", remark.unwrap_or_default(), recovered.history.describe(scripts))
}

async fn summary(member: &Member, job: &str, scripts: &[Script]) -> anyhow::Result<String> {
    let history = member.history().await?;
    let is_new = |script: &&Script| history.0.get(&script.name).is_some_and(|one| one.job == job);
    let applied = scripts.iter().filter(is_new).count();
    Ok(format!("Files applied: {applied}; skipped as already applied: {}", scripts.len() - applied))
}
