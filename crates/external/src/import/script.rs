//! Dumps definitions from the source, and runs them exactly once, also across restarts.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use synapsedb_cluster::os::files;
use synapsedb_jobs::Assignment;
use synapsedb_pg::client::Client;
use synapsedb_pg::sql::script::{self, Kind, ScriptStatement};

use crate::agent::Context;

/// A transaction ends after this time or number of statements, so that its locks fit into the server's table.
const TRANSACTION_TIME: Duration = Duration::from_millis(200);
const TRANSACTION_STATEMENTS: usize = 40;

/// Runs a dump program on the source.
pub(super) async fn dump(context: &Context, program: &str, arguments: &[&str]) -> Result<String> {
    let mut command =
        context.remote_login().await?.command(&context.agent.postgres.binaries()?.program(program));
    let output = command.arg("--encoding=UTF8").args(arguments).output().await;
    let output = output.with_context(|| format!("could not run {program}"))?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(String::from_utf8(output.stdout)?)
}

/// The statements of a script, which is generated only once.
pub(super) async fn stored(
    context: &Context,
    name: &str,
    generate: impl Future<Output = Result<String>>,
) -> Result<Vec<ScriptStatement>> {
    parse(stored_text(context, name, generate).await?).await
}

/// A text that is generated only once.
pub(super) async fn stored_text(
    context: &Context,
    name: &str,
    generate: impl Future<Output = Result<String>>,
) -> Result<String> {
    let file = directory(context).join(name);
    if !file.exists() {
        files::make_dir(&directory(context), 0o700)?;
        files::write_atomic(&file, generate.await?.as_bytes(), 0o600)?;
    }
    Ok(tokio::fs::read_to_string(file).await?)
}

pub(super) async fn parse(text: String) -> Result<Vec<ScriptStatement>> {
    let statements = tokio::task::spawn_blocking(move || script::read(&text))
        .await?
        .context("could not parse the dump of the source")?;
    Ok(statements.into_iter().filter_map(without_internal_options).collect())
}

/// Some minor releases store internal column options, such as `pg_attver`. An earlier build of `pg_dump` does not know
/// them, and prints a statement that its server rejects.
fn without_internal_options(mut statement: ScriptStatement) -> Option<ScriptStatement> {
    if matches!(statement.tag, "ALTER TABLE" | "ALTER FOREIGN TABLE")
        && let Some((column, rest)) = statement.text.rsplit_once(" SET (")
        && let Some(options) = rest.strip_suffix(')').filter(|it| !it.contains(['\'', '"']))
    {
        let kept: Vec<_> = options.split(", ").filter(|it| !it.starts_with("pg_")).collect();
        if kept.is_empty() {
            return None;
        }
        statement.text = format!("{column} SET ({})", kept.join(", "));
    }
    Some(statement)
}

/// Runs the statements that earlier attempts have not committed.
pub(super) async fn run(
    client: &Client,
    step: &Assignment,
    name: &str,
    statements: &[ScriptStatement],
) -> Result<()> {
    // The insert waits for a transaction of an earlier attempt.
    let start = "insert into synapsedb.import_progress as p values ($1, $2, 0)
        on conflict (job, script) do update set statements = p.statements returning statements";
    let record =
        "update synapsedb.import_progress set statements = $3 where (job, script) = ($1, $2)";
    let mut done =
        usize::try_from(client.query_one(start, &[&step.job.id, &name]).await?.get::<_, i64>(0))?;
    for statement in statements.iter().take(done).filter(|it| matches!(it.kind, Kind::Setting(_))) {
        client.batch_execute(&statement.text).await?;
    }
    while done < statements.len() {
        let started = Instant::now();
        client.batch_execute("begin").await?;
        for statement in statements[done..].iter().take(TRANSACTION_STATEMENTS) {
            step.report(done as u64, statements.len() as u64, summary(statement));
            client
                .batch_execute(&statement.text)
                .await
                .with_context(|| format!("{} failed", summary(statement)))?;
            done += 1;
            if started.elapsed() > TRANSACTION_TIME {
                break;
            }
        }
        client.execute(record, &[&step.job.id, &name, &i64::try_from(done)?]).await?;
        client.batch_execute("commit").await?;
    }
    Ok(())
}

/// The start of a statement, which ends before any literal.
pub(super) fn summary(statement: &ScriptStatement) -> String {
    let start = statement.text.split(['\'', '(', '$', '\n']).next().unwrap_or_default();
    start.trim().chars().take(120).collect()
}

pub(super) async fn forget(context: &Context, client: &Client) -> Result<()> {
    client
        .execute("delete from synapsedb.import_progress where job = $1", &[&context.request.id])
        .await?;
    files::remove(&directory(context))
}

fn directory(context: &Context) -> PathBuf {
    context.agent.dir.join(&context.name)
}
