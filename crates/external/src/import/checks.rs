//! Finds everything that prevents an import or would not be carried over, before anything is changed.

use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use synapsedb_pg::Config;
use synapsedb_pg::client::{self, Client};
use synapsedb_pg::conn::Connection;
use tokio_postgres::error::SqlState;

use super::findings::Findings;
use super::logins::Logins;
use super::trial;
use crate::agent::{Agent, Context};
use crate::request::ImportOptions;
use crate::tables::{self, Table, texts};

/// Returns the extensions that are available on the called node.
const EXTENSIONS: &str = "import.extensions";

pub(super) fn serve(agent: &Arc<Agent>) {
    agent.serve(EXTENSIONS, async |context, ()| extensions(&context).await);
}

pub(super) async fn run(context: &Context, options: &ImportOptions) -> Result<String> {
    let (remote, local) = (context.remote().await?, context.local().await?);
    context.agent.postgres.binaries().context("the agent needs pg_dump")?;
    context.refuse_cluster(&remote).await?;
    let (tables, mut findings) = (tables::list(&remote).await?, Findings::default());
    let names: Vec<_> = tables.iter().map(|table| &table.name).collect();
    locale(&remote, &local, &mut findings).await?;
    Logins::read(&remote, &local).await?.check_import(&mut findings);
    incomparable(&remote, &tables, &mut findings).await?;
    let version = texts(&local, "show server_version_num").await?.concat().parse::<i32>()? / 10_000;
    let extensions = common_extensions(context).await?;
    for row in remote.query(include_str!("checks.sql"), &[&version, &extensions, &names]).await? {
        match row.get(0) {
            true => findings.error(row.get(1), row.get(2)),
            false => findings.warn(row.get(1), row.get(2)),
        }
    }
    let (mut settings, own) =
        (server_settings(&context.remote).await?, server_settings(&context.local).await?);
    settings.retain(|setting| !own.contains(setting));
    findings.warn("These server settings are not copied; set them with ALTER DATABASE", settings);
    environment(&remote, &local, &mut findings).await?;
    match Connection::connect(context.remote_login().await?, true).await {
        Ok(connection) => connection.close().await,
        Err(error) => findings
            .error("The role needs REPLICATION and a free WAL sender", vec![error.to_string()]),
    }
    if !options.clean {
        clashes(&remote, &local, &names, &mut findings).await?;
    }
    if !texts(&local, "select '' from synapsedb.distribution").await?.is_empty() {
        let database = vec![context.local.database.clone()];
        findings.error(
            "The cluster's database has distributed tables; use --database. Current target",
            database,
        );
    }
    trial::expressions(&remote, &names, &mut findings).await?;
    trial::rows(&remote, &names, &mut findings).await?;
    if !findings.has_errors()
        && let Err(error) = trial::definitions(context, options, &mut findings).await
    {
        let cause = Context::describe(&error).trim_end_matches('.').to_owned();
        findings.error("The schema cannot be created in the cluster", vec![cause]);
    }
    ensure!(!findings.has_errors(), "cannot import the database:{}", findings.report());
    let size = tables.iter().map(|table| table.bytes).sum::<u64>().div_ceil(1 << 20);
    Ok(format!("The checks have passed: {} tables, {size} MiB.{}", tables.len(), findings.report()))
}

async fn locale(remote: &Client, local: &Client, findings: &mut Findings) -> Result<()> {
    let sql = include_str!("locale.sql");
    let (source, target) = (texts(remote, sql).await?.concat(), texts(local, sql).await?.concat());
    if source.replace(".utf8", ".UTF-8") != target.replace(".utf8", ".UTF-8") {
        findings.warn(
            "The target has another collation or encoding, so text can sort differently. To keep the source's, use \
             --database after",
            vec![format!("CREATE DATABASE name TEMPLATE template0 {source}")],
        );
    }
    Ok(())
}

/// Compares the owners of the databases, and the servers' libraries and custom parameters.
async fn environment(remote: &Client, local: &Client, findings: &mut Findings) -> Result<()> {
    let owner = "select rolname::text from pg_database join pg_roles r on r.oid = datdba
        where datname = current_database() and not rolsuper";
    findings.warn(
        "The target keeps its owner; after the import, use ALTER DATABASE ... OWNER TO",
        only_on_source(remote, local, owner).await?,
    );
    if texts(remote, "show is_superuser").await? == ["on"] {
        let missing = only_on_source(remote, local, include_str!("server_additions.sql")).await?;
        findings.warn("The configuration of the cluster's servers lacks", missing);
    }
    Ok(())
}

async fn only_on_source(remote: &Client, local: &Client, sql: &str) -> Result<Vec<String>> {
    let (source, target) = (texts(remote, sql).await?, texts(local, sql).await?);
    Ok(source.into_iter().filter(|name| !target.contains(name)).collect())
}

/// Logs in without the agent's settings, which would hide those of the server.
async fn server_settings(login: &Config) -> Result<Vec<String>> {
    let session = client::connect(&Config { options: Vec::new(), ..login.clone() }).await?;
    session.batch_execute("set statement_timeout = 0; set search_path = pg_catalog").await?;
    let rows = session.query_typed(include_str!("server_settings.sql"), &[]).await?;
    Ok(rows.iter().map(|row| row.get(0)).collect())
}

async fn clashes(
    remote: &Client,
    local: &Client,
    names: &[&String],
    findings: &mut Findings,
) -> Result<()> {
    let sql = "select array(select name from unnest($1::text[]) name where to_regclass(name) is not null)";
    let existing = local.query_one(sql, &[&names]).await?.get(0);
    findings.error("The cluster has these tables; use --database, or --clean", existing);
    let sql = "select count(*)::text from pg_largeobject_metadata having count(*) > 0";
    if !texts(remote, sql).await?.is_empty() {
        findings.error(
            "Both databases have large objects, whose OIDs can clash; use --database, or --clean. Count in the cluster",
            texts(local, sql).await?,
        );
    }
    Ok(())
}

async fn extensions(context: &Context) -> Result<Vec<String>> {
    texts(&context.local().await?, "select name::text from pg_available_extensions").await
}

async fn common_extensions(context: &Context) -> Result<Vec<String>> {
    let mut common = extensions(context).await?;
    for node in context.agent.running() {
        // The node may have just stopped.
        if let Ok(available) = context.call(node, EXTENSIONS, &(), extensions(context)).await {
            common.retain(|name| available.contains(name));
        }
    }
    Ok(common)
}

/// Reports the tables without a key whose columns cannot be compared. Without a key, the subscription finds a row by
/// comparing all of its columns.
async fn incomparable(remote: &Client, tables: &[Table], findings: &mut Findings) -> Result<()> {
    let mut names = Vec::new();
    for Table { name, columns, .. } in tables.iter().filter(|table| table.key.is_none()) {
        let key = "select from pg_index where indrelid = $1::text::regclass and indisprimary and indimmediate";
        let compared = remote.prepare(&format!("select distinct {columns} from only {name}")).await;
        if compared.is_err_and(|error| error.code() == Some(&SqlState::UNDEFINED_FUNCTION))
            && remote.query(key, &[name]).await?.is_empty()
        {
            names.push(name.clone());
        }
    }
    findings.warn(
        "An UPDATE or DELETE would stop the import, because these tables have no key, and a type without equality such \
         as json",
        names,
    );
    Ok(())
}
