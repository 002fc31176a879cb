//! Executes replicated DDL.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result};
use synapsedb_cluster::postgres::schema_changes::SchemaChange;
use synapsedb_ddl::{CopyBoundary, Ddl, PREFIX as DDL_PREFIX};
use synapsedb_pg::pgoutput::Message;
use synapsedb_pg::{quote, sql};
use synapsedb_replica::this_node::clock::sql_time;
use synapsedb_replica::this_node::tablespace;

use super::{Catalog, description, missing_table};
use crate::failure::ApplyResult;
use crate::pipeline::Pipeline;
use crate::session::{Parameter, Purpose, text};

/// The tables that the open transaction has created.
#[derive(Default)]
pub(super) struct DdlState {
    /// The tables, by schema and name, that were created before their statement was reached.
    created_ahead: Vec<(String, String)>,
    /// The tables of the statements that have been reached. A name can be used again after a rename or a drop.
    created: Vec<(String, String)>,
    /// Whether the transaction is the initial copy of a database that this node has cloned from its own template.
    is_cloned: bool,
}

impl Catalog {
    pub(crate) async fn apply_ddl(
        &mut self,
        pipeline: &mut Pipeline<'_>,
        ddl: &Ddl,
    ) -> ApplyResult<()> {
        let index = pipeline.push_ddl(&ddl.tag);
        if ddl.copy_boundary == Some(CopyBoundary::Begin) {
            pipeline.session.prepare("", include_str!("sql/is_cloned.sql"))?;
            self.ddl.is_cloned = !pipeline.lookup("", &[]).await?.is_empty();
        } else if ddl.copy_boundary == Some(CopyBoundary::End) {
            self.ddl.is_cloned = false;
        } else if self.ddl.is_cloned {
            return Ok(());
        }
        self.ddl.created.extend(ddl.creates.iter().chain(&ddl.fills).cloned());
        if self.ddl.created_ahead.extract_if(.., |table| ddl.makes(table)).count() > 0 {
            return Ok(());
        }
        match ddl.statement() {
            Ok(Some(statement)) => run_ddl(pipeline, ddl, &statement, index).await,
            Ok(None) => Ok(()),
            Err(error) => Err(pipeline.input.refuse(format!("{}: {error:#}", ddl.tag))),
        }
    }

    /// Searches the complete open transaction for the statement that creates a missing table. The rows of
    /// `CREATE TABLE AS` precede their statement.
    pub(crate) fn find_creation(&self, pipeline: &Pipeline<'_>, relation: u32) -> ApplyResult<Ddl> {
        let (_, relation) = description(pipeline, relation)?;
        let wanted = (relation.schema.clone(), relation.name.clone());
        let mut earlier = self.ddl.created.iter().filter(|created| **created == wanted).count();
        let mut ahead = pipeline.source.spool.reader_after(pipeline.input.sent())?;
        while let Some(frame) = ahead.try_next()? {
            for message in frame.messages().filter(|message| message.first() == Some(&b'M')) {
                let Message::LogicalMessage { prefix: DDL_PREFIX, content, .. } =
                    pipeline.input.decode(&message)?
                else {
                    continue;
                };
                let ddl = Ddl::parse(content).map_err(|error| pipeline.input.unreadable(&error))?;
                if ddl.makes(&wanted) && earlier > 0 {
                    earlier -= 1;
                } else if ddl.makes(&wanted) {
                    return Ok(ddl);
                }
            }
            if frame.is_last() {
                break;
            }
        }
        Err(missing_table(pipeline, &relation))
    }

    /// Runs the result of [`Self::find_creation`], and returns the plan of the new table.
    pub(crate) async fn create_ahead(
        &mut self,
        pipeline: &mut Pipeline<'_>,
        relation: u32,
        ddl: &Ddl,
    ) -> ApplyResult<usize> {
        let (_, described) = description(pipeline, relation)?;
        run_ddl(pipeline, ddl, &ddl.query, 0).await?;
        // An extension's script has filled these tables here too, but the origin's rows follow.
        for (schema, name) in &ddl.fills {
            let table = quote::qualified(schema, name);
            pipeline.session.queue(&format!("delete from only {table}"), &[])?;
        }
        self.ddl.created_ahead.push((described.schema.clone(), described.name.clone()));
        self.find_plan(pipeline, relation).await?.ok_or_else(|| missing_table(pipeline, &described))
    }
}

async fn run_ddl(
    pipeline: &mut Pipeline<'_>,
    ddl: &Ddl,
    statement: &str,
    index: usize,
) -> ApplyResult<()> {
    pipeline.recent.node.scope.await_roles(pipeline.source.origin, pipeline.input.current()).await;
    let settings = ddl.settings.iter().flatten();
    let by_default =
        settings.clone().any(|(name, value)| name == "default_tablespace" && !value.is_empty());
    if by_default || sql::mentions(statement, "tablespace") {
        create_tablespaces(pipeline).await?;
    }
    let settings: BTreeMap<_, _> = settings.chain(&ddl.session).collect();
    let settings = serde_json::to_string(&settings)
        .context("could not serialize the settings of a DDL statement")?;
    let run = [&ddl.role, &ddl.search_path, statement, &settings];
    let run = run.map(|text| Parameter::Text(text.as_bytes()));
    pipeline.recent.node.applied.last_ddl.started(
        pipeline.source.origin,
        pipeline.input.current(),
        SchemaChange::of(ddl.tag.as_bytes()),
        pipeline.recent.node.postgres.schema_changes(),
    );
    // An index or a new column may take hours.
    pipeline.session.limit_statements(0)?;
    pipeline.session.expect_owner_code();
    match &ddl.concurrent {
        Some(details) => send_concurrent_ddl(pipeline, ddl, details, &run, index)?,
        None => pipeline.session.execute("ddl", &run, Purpose::Ddl(index))?,
    }
    // Later changes may depend on the new definitions, so the statement is awaited.
    pipeline.await_locks(index, "ddl_done", &[]).await?;
    if ddl.concurrent.is_some() {
        pipeline.recent.node.background_ddl.recorded.notify_one();
    }
    pipeline.session.restore_timeout()?;
    pipeline.recent.catalog_changed();
    pipeline.plans.invalidate_all();
    pipeline.recent.node.metrics.applied_ddl.inc();
    Ok(())
}

/// Sends a concurrent statement, with what the quarantine needs if the statement fails in the background.
fn send_concurrent_ddl(
    pipeline: &mut Pipeline<'_>,
    ddl: &Ddl,
    details: &serde_json::Value,
    run: &[Parameter<'_>],
    index: usize,
) -> Result<()> {
    let header = pipeline.input.header().context("no transaction is open")?;
    let more = [
        details.to_string(),
        pipeline.source.origin.to_string(),
        pipeline.source.incarnation.to_string(),
        header.commit_lsn.to_string(),
        sql_time(header.commit_time),
    ];
    let message = synapsedb_ddl::message(&serde_json::to_vec(ddl)?);
    let mut parameters = run.to_vec();
    parameters.extend(more.iter().map(|text| Parameter::Text(text.as_bytes())));
    parameters.push(Parameter::Binary(&message));
    pipeline.session.prepare("", include_str!("sql/call_run_concurrent_ddl.sql"))?;
    pipeline.session.execute("", &parameters, Purpose::Ddl(index))
}

/// Creates the cluster's tablespaces that this node lacks. PostgreSQL cannot create them inside a transaction.
async fn create_tablespaces(pipeline: &mut Pipeline<'_>) -> ApplyResult<()> {
    pipeline.session.prepare("", include_str!("sql/missing_tablespaces.sql"))?;
    for row in &pipeline.lookup("", &[]).await? {
        let (name, statement) = (text(row, 0)?, text(row, 1)?);
        let client = pipeline.recent.node.sql("tablespace").await?;
        tablespace::run(&client, name, statement)
            .await
            .map_err(|problem| pipeline.input.refuse(format!("tablespace {name}: {problem}")))?;
    }
    Ok(())
}
