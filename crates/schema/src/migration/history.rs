//! Reads the history of migrations, and compares files with it.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use serde::{Deserialize, Serialize};
use synapsedb_pg::client::Client;
use utoipa::ToSchema;

use super::script::Script;

/// Flyway's prefix for a file that runs again whenever it has changed.
const REPEATABLE_PREFIX: &str = "R__";

/// A migration that is applied, completely or in part.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct MigrationBody {
    /// The name of the file. Later runs of a repeatable file have a suffix, as in `R__views.sql#2`.
    pub name: String,
    /// SHA-256 of the file in UTF-8, with LF line endings and without trailing white space.
    pub checksum: String,
    /// Whether all its statements are applied.
    pub complete: bool,
    /// How many statements are applied.
    pub statements: usize,
    /// The job that applied the last of them.
    pub job: String,
    /// When it did so.
    pub applied_at: String,
    #[serde(skip)]
    statements_checksum: String,
}

/// The migrations that this node has applied, by name.
pub(super) struct History(pub(super) BTreeMap<String, MigrationBody>);

impl History {
    pub(super) async fn read(client: &Client) -> Result<Self> {
        let rows = client.query(include_str!("sql/history.sql"), &[]).await?;
        let migrations = rows.iter().map(|row| MigrationBody {
            name: row.get(0),
            checksum: row.get(1),
            complete: row.get(2),
            statements: row.get::<_, i32>(3).unsigned_abs() as usize,
            job: row.get(4),
            applied_at: row.get(5),
            statements_checksum: row.get(6),
        });
        Ok(Self(migrations.map(|migration| (migration.name.clone(), migration)).collect()))
    }

    /// Whether a file is applied at least this far.
    pub(super) fn includes(&self, name: &str, statements: usize, is_complete: bool) -> bool {
        self.0
            .get(name)
            .is_some_and(|one| one.complete || (!is_complete && one.statements >= statements))
    }

    /// Names a repeatable file after its latest run, or after the next run if the file has changed. To a job, each run
    /// is a migration of its own, which is applied exactly once.
    pub(super) fn assign_run(&self, script: &mut Script) {
        while self.resume_at(script).is_err()
            && let Some(next) = next_run(&script.name)
        {
            script.name = next;
        }
    }

    /// The number of applied statements after which a file continues; `None` if it is complete.
    ///
    /// # Errors
    /// The applied part of the file has been changed, or a repeatable file has a later run.
    pub(super) fn resume_at(&self, script: &Script) -> Result<Option<usize>> {
        let Some(applied) = self.0.get(&script.name) else { return Ok(Some(0)) };
        let MigrationBody { name, statements, applied_at, .. } = applied;
        let is_unchanged = match applied.complete {
            true => applied.checksum == script.checksum,
            false => {
                script.prefix_checksum(*statements) == Some(applied.statements_checksum.as_str())
            }
        };
        ensure!(
            next_run(name).is_none_or(|next| is_unchanged && !self.0.contains_key(&next)),
            "a concurrent job has applied another version of {name}; run `synapsedb schema apply` again"
        );
        if applied.complete {
            ensure!(
                is_unchanged,
                "{name} has changed since it was applied at {applied_at}; restore the file and put the change into a \
                 new one"
            );
            return Ok(None);
        }
        ensure!(
            is_unchanged,
            "the applied part of {name} has changed since {applied_at}; restore it up to statement {statements}, \
             and edit only the later statements"
        );
        Ok(Some(*statements))
    }

    /// States how much of the files is applied, and how to continue.
    pub(super) fn describe(&self, scripts: &[Script]) -> String {
        let is_complete =
            |script: &&Script| self.0.get(&script.name).is_some_and(|one| one.complete);
        let Some(next) = scripts.iter().find(|script| !is_complete(script)) else {
            return "All files are applied".to_owned();
        };
        let (name, applied) = (&next.name, self.0.get(&next.name).map_or(0, |one| one.statements));
        let state = match next.statements.get(applied).filter(|_| applied > 0) {
            Some(statement) => {
                format!("{name} is applied up to, but not including, line {}", statement.line)
            }
            None => format!("Nothing of {name} is applied"),
        };
        let others = match scripts.len() {
            1 => String::new(),
            all => format!(
                " ({} of {all} files are complete)",
                scripts.iter().filter(is_complete).count()
            ),
        };
        format!("{state}{others}. Run `synapsedb schema apply` again to apply what remains")
    }
}

/// The name of the run after this one; `None` unless the file is repeatable.
fn next_run(name: &str) -> Option<String> {
    let numbered =
        name.rsplit_once('#').and_then(|(file, run)| Some((file, run.parse::<u32>().ok()?)));
    let (file, run) = numbered.unwrap_or((name, 1));
    name.starts_with(REPEATABLE_PREFIX).then(|| format!("{file}#{}", u64::from(run) + 1))
}
