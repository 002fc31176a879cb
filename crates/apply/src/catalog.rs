//! Prepares the local catalogs for row changes: builds the plans of tables, and executes replicated DDL.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result};
use bytes::Bytes;
use synapsedb_cluster::postgres::schema_changes::SchemaChange;
use synapsedb_core::change::Relation;
use synapsedb_core::history::Visibility;
use synapsedb_core::ids::NodeId;
use synapsedb_core::time::Timestamp;
use synapsedb_ddl::{Ddl, PREFIX as DDL_PREFIX};
use synapsedb_pg::pgoutput::Message;
use synapsedb_pg::{quote, sql};
use synapsedb_replica::recent::foreign_keys::{ForeignKeyRole, ForeignKeys};
use synapsedb_replica::recent::keys::{LocalKeys, UniqueIndex, table_digest};
use synapsedb_replica::this_node::clock::sql_time;
use synapsedb_replica::this_node::tablespace;

use super::column::{Access, Expressions, LocalColumn, LocalTable};
use super::plan::Plan;
use super::row_by_row::ChangeError;
use super::session::{Parameter, Purpose, text};
use super::worker::{ApplyResult, ApplyWorker};

/// A column that was dropped on this node.
struct DroppedColumn {
    name: String,
    seen: bool,
}

impl ApplyWorker<'_> {
    pub(super) async fn ddl(&mut self, ddl: &Ddl) -> ApplyResult<()> {
        let index = self.ddl.push(&ddl.tag);
        if self.ddl.reach(ddl) {
            return Ok(());
        }
        match ddl.statement() {
            Ok(Some(statement)) => self.run_ddl(ddl, &statement, index).await,
            Ok(None) => Ok(()),
            Err(error) => Err(self.refuse(format!("{}: {error:#}", ddl.tag))),
        }
    }

    async fn run_ddl(&mut self, ddl: &Ddl, statement: &str, index: usize) -> ApplyResult<()> {
        self.recent.node.scope.await_roles(self.source.origin, self.cursor.current()).await;
        let settings = ddl.settings.iter().flatten();
        let by_default =
            settings.clone().any(|(name, value)| name == "default_tablespace" && !value.is_empty());
        if by_default || sql::mentions(statement, "tablespace") {
            self.make_tablespaces().await?;
        }
        let settings: BTreeMap<_, _> = settings.chain(&ddl.session).collect();
        let settings = serde_json::to_string(&settings)
            .context("could not serialize the settings of a DDL statement")?;
        let run = [&ddl.role, &ddl.search_path, statement, &settings];
        let run = run.map(|text| Parameter::Text(text.as_bytes()));
        self.recent.marking.note_ddl(&ddl.tag, &ddl.query);
        self.recent.node.applied.last_ddl.started(
            self.source.origin,
            self.cursor.current(),
            SchemaChange::of(ddl.tag.as_bytes()),
            self.recent.node.postgres.schema_changes(),
        );
        // An index or a new column may take hours.
        self.session.limit_statements(0)?;
        self.session.expect_owner_code();
        match &ddl.concurrent {
            Some(details) => self.send_concurrent_ddl(ddl, details, &run, index)?,
            None => self.session.execute("ddl", &run, Purpose::Ddl(index))?,
        }
        // Waited for, since what follows may depend on the catalogs as they are now.
        let blockers = self.blocker_watch(index);
        if blockers.during(self.session.lookup("ddl_done", &[])).await?.is_none() {
            return Err(self.failure().await);
        }
        if ddl.concurrent.is_some() {
            self.recent.node.background_ddl.recorded.notify_one();
        }
        self.session.limit_statements(self.recent.node.config.row_timeout_ms)?;
        self.recent.catalog_changed();
        self.plans.forget_all();
        self.recent.node.metrics.applied_ddl.inc();
        Ok(())
    }

    /// Sends a concurrent statement, with what the quarantine needs if the statement fails in the background.
    fn send_concurrent_ddl(
        &mut self,
        ddl: &Ddl,
        details: &serde_json::Value,
        run: &[Parameter<'_>],
        index: usize,
    ) -> Result<()> {
        let header = self.cursor.header().context("no transaction is open")?;
        let more = [
            details.to_string(),
            self.source.origin.to_string(),
            self.source.incarnation.to_string(),
            header.commit_lsn.to_string(),
            sql_time(header.commit_time),
        ];
        let message = synapsedb_ddl::message(&serde_json::to_vec(ddl)?);
        let mut parameters = run.to_vec();
        parameters.extend(more.iter().map(|text| Parameter::Text(text.as_bytes())));
        parameters.push(Parameter::Binary(&message));
        self.session.prepare("", include_str!("sql/call_run_concurrent_ddl.sql"))?;
        self.session.execute("", &parameters, Purpose::Ddl(index))
    }

    /// Makes the tablespaces that the cluster has and this node has not: PostgreSQL makes none inside of a transaction.
    async fn make_tablespaces(&mut self) -> ApplyResult<()> {
        self.session.prepare("", include_str!("sql/missing_tablespaces.sql"))?;
        let Some(missing) = self.session.lookup("", &[]).await? else {
            return Err(self.failure().await);
        };
        for row in &missing {
            let (name, statement) = (text(row, 0)?, text(row, 1)?);
            let client = self.recent.node.sql("tablespace").await?;
            tablespace::run(&client, name, statement)
                .await
                .map_err(|problem| self.refuse(format!("tablespace {name}: {problem}")))?;
        }
        Ok(())
    }

    /// The plan for a relation that this transaction has named, made when it is first needed.
    pub(super) async fn plan(&mut self, relation: u32) -> ApplyResult<usize> {
        let Some((raw, plan)) = self.plans.named(relation) else {
            return Err(self.refuse(format!("the stream changes relation {relation} unnamed")));
        };
        if let Some(plan) = plan {
            return Ok(plan);
        }
        let raw = raw.clone();
        let Message::Relation(described) = self.decode(&raw)? else {
            return Err(self.refuse("a spooled message of kind R is no relation".to_owned()));
        };
        let mut local = self.local_table(&described).await?;
        if local.is_none() && self.create_ahead(&described).await? {
            local = self.local_table(&described).await?;
        }
        let Some(mut local) = local else {
            return Err(self.refuse(format!(
                "table {}.{} does not exist on this node; create it as on the origin to resume replication",
                described.schema, described.name
            )));
        };
        if !local.columns.iter().any(|column| column.in_primary_key) {
            for row in self.look_up("keyless_indexes", &described).await? {
                local.search_indexes.push(serde_json::from_str(text(&row, 0)?)?);
            }
        }
        let number = self.plans.len();
        let keys = self.local_keys(&described).await?;
        if keys.policy.is_some() && !self.recent.node.activity.has_lost_slot() {
            // It may have been changed here just now: what had not seen that is settled by the one before.
            self.await_local_decoding().await?;
        }
        let concerns = self.foreign_keys(&described).await?;
        let dropped = self.check_alterations(&described, &keys).await?;
        let is_here = |name: &str| local.columns.iter().any(|found| found.name == name);
        // One that was made anew here is not the one of who has not seen the drop.
        let gone = dropped.iter().filter(|column| !column.seen || !is_here(&column.name));
        let gone: Vec<String> = gone.map(|column| column.name.clone()).collect();
        let is_here_anew = dropped.iter().any(|column| is_here(&column.name));
        local.gone = gone;
        let table = quote::qualified(&described.schema, &described.name);
        let skips_checks = self.row_by_row.skipped_checks.contains(&table);
        if skips_checks {
            local.skip_checks();
        }
        let mut plan = Plan::new(number, &described, &local, keys, self.check.clone())
            .map_err(|error| self.refuse(error.to_string()))?;
        plan.searches_schema = self.row_by_row.searches_schema(plan.table());
        plan.skips_checks = skips_checks;
        plan.foreign = ForeignKeys::new(&described, &concerns);
        // Where a column is here anew, the next transaction may need another plan.
        Ok(self.plans.add(plan, raw, !is_here_anew))
    }

    /// As [`ApplyWorker::await_decoded`], for a transaction that is not applied row by row.
    pub(super) async fn await_local_decoding(&mut self) -> ApplyResult<()> {
        match self.await_decoded().await {
            Ok(()) => Ok(()),
            Err(ChangeError::Transaction(stop)) => Err(stop),
            Err(ChangeError::Row { reason, .. }) => Err(self.refuse(reason)),
        }
    }

    /// What a statement of the apply worker's tells of a local table.
    async fn look_up(
        &mut self,
        statement: &str,
        relation: &Relation,
    ) -> ApplyResult<Vec<Vec<Option<Bytes>>>> {
        let parameters = [
            Parameter::Text(relation.schema.as_bytes()),
            Parameter::Text(relation.name.as_bytes()),
        ];
        match self.session.lookup(statement, &parameters).await? {
            Some(rows) => Ok(rows),
            None => Err(self.failure().await),
        }
    }

    /// The local table, if there is one.
    async fn local_table(&mut self, relation: &Relation) -> ApplyResult<Option<LocalTable>> {
        let rows = self.look_up("table", relation).await?;
        let Some(row) = rows.first() else { return Ok(None) };
        let expressions: Expressions = serde_json::from_str(text(row, 16)?)?;
        let columns = rows.iter().filter(|row| row[1].is_some()).map(|row| {
            Ok(LocalColumn {
                name: text(row, 1)?.to_owned(),
                type_name: text(row, 2)?.to_owned(),
                input_type: text(row, 18)?.to_owned(),
                has_guarded_type: row[12].is_some() && text(row, 17)? == "t",
                always_identity: text(row, 3)? == "t",
                generated: text(row, 4)? == "t",
                in_primary_key: text(row, 5)? == "t",
                equality: row[15].as_deref().map(serde_json::from_slice).transpose()?,
                uses_settings: expressions.uses_settings,
                missing: row[6].as_ref().map(|_| text(row, 6).map(str::to_owned)).transpose()?,
                is_initially_null: text(row, 13).is_ok_and(|value| value == "t"),
            })
        });
        let columns = columns.collect::<Result<_>>()?;
        let ever = text(row, 7)?.parse().context("could not parse the column count of a table")?;
        let is = |at: usize| text(row, at).map(|told| told == "t");
        Ok(Some(LocalTable {
            columns,
            ever,
            gone: Vec::new(),
            holds_more: is(8)?,
            fires: is(9)?,
            key_is_deferrable: is(10)?,
            is_partitioned: is(11)?,
            search_indexes: Vec::new(),
            expressions,
            shards: row[14].as_deref().map(serde_json::from_slice).transpose()?,
            access: match &row[12] {
                Some(_) => Access::Guarded(text(row, 12)?.to_owned()),
                None => Access::Owner,
            },
        }))
    }

    /// The columns that were dropped here lately, and whether the open transaction had seen that.
    /// If it had not seen another alteration that can give its rows different values here, the table is verified later.
    async fn check_alterations(
        &mut self,
        relation: &Relation,
        keys: &LocalKeys,
    ) -> ApplyResult<Vec<DroppedColumn>> {
        let node = self.check.without_origin("r");
        let sql = include_str!("sql/alterations.sql").replace("{without_origin}", &node);
        self.session.prepare("", &sql)?;
        let rows = self.look_up("", relation).await?;
        let is_relevant =
            |name| keys.policy.is_some() || relation.columns.iter().any(|it| it.name == name);
        let mut dropped = Vec::new();
        for row in &rows {
            let (change, seen) = (text(row, 0)?, self.has_seen_alteration(row)?);
            if let Some(name) = change.strip_prefix('-') {
                dropped.push(DroppedColumn { name: name.to_owned(), seen });
            } else if !seen && change.strip_prefix('=').is_none_or(is_relevant) {
                let table = (relation.schema.clone(), relation.name.clone());
                self.recent.node.late_rows.send_if_modified(|tables| tables.insert(table));
            }
        }
        Ok(dropped)
    }

    /// Whether the open transaction had seen the transaction that a row of `alterations.sql` tells.
    fn has_seen_alteration(&self, row: &[Option<Bytes>]) -> Result<bool> {
        let (Some(_), Some(header)) = (&row[3], self.cursor.header()) else { return Ok(true) };
        let (xid, roident, unix_us): (u32, u32, i64) =
            (text(row, 1)?.parse()?, text(row, 2)?.parse()?, text(row, 3)?.parse()?);
        let writer = match roident {
            0 => NodeId::new(text(row, 4)?.parse()?),
            roident => self.check.node(roident),
        };
        let here = self.recent.node.identity.node;
        let Some(writer) = writer.filter(|writer| *writer != self.source.origin) else {
            return Ok(true);
        };
        let xid = (writer == here && roident == 0).then_some(xid);
        let (vector, time) = (&header.vector, Timestamp::from_unix_us(unix_us));
        Ok(self.recent.history().seen(here, vector, writer, time, xid) == Visibility::Covered)
    }

    async fn local_keys(&mut self, relation: &Relation) -> ApplyResult<LocalKeys> {
        let rows = self.look_up("keys", relation).await?;
        let indexes = rows.iter().map(|row| {
            let flags = [text(row, 1)? == "t", text(row, 2)? == "t", text(row, 3)? == "t"];
            UniqueIndex::new(text(row, 0)?, flags, text(row, 4)?, text(row, 6)?)
        });
        let indexes = indexes.collect::<Result<_>>()?;
        let policy = rows.first().and_then(|row| text(row, 5).ok());
        let table = table_digest(&relation.schema, &relation.name);
        let history = self.recent.history();
        Ok(LocalKeys::new(indexes, policy).changing(history.has_policy_changes(table)))
    }

    async fn foreign_keys(&mut self, relation: &Relation) -> ApplyResult<Vec<ForeignKeyRole>> {
        let rows = self.look_up("foreign_keys", relation).await?;
        let concern = |row: &Vec<_>| {
            ForeignKeyRole::new(text(row, 0)?, text(row, 1)? == "t", text(row, 2)? == "t")
        };
        Ok(rows.iter().map(concern).collect::<Result<_>>()?)
    }

    /// `CREATE TABLE AS`: its rows come before the message that creates the table. In the whole transaction the message
    /// is found ahead.
    async fn create_ahead(&mut self, relation: &Relation) -> ApplyResult<bool> {
        Box::pin(self.await_complete()).await?;
        let wanted = (relation.schema.clone(), relation.name.clone());
        let mut earlier = self.ddl.creations(&wanted);
        let mut ahead = self.source.spool.reader_after(self.cursor.sent())?;
        while let Some(frame) = ahead.try_next()? {
            for message in frame.messages().filter(|message| message.first() == Some(&b'M')) {
                let Message::LogicalMessage { prefix: DDL_PREFIX, content, .. } =
                    self.decode(&message)?
                else {
                    continue;
                };
                let ddl = Ddl::parse(content).map_err(|error| self.unreadable(&error))?;
                if ddl.makes(&wanted) && earlier > 0 {
                    earlier -= 1;
                } else if ddl.makes(&wanted) {
                    // Its role may have come just before.
                    self.flush_batch()?;
                    self.run_ddl(&ddl, &ddl.query, 0).await?;
                    // Its script has filled them here too; the rows that follow are those of the origin.
                    for (schema, name) in &ddl.fills {
                        let table = quote::qualified(schema, name);
                        self.session.queue(&format!("delete from only {table}"), &[])?;
                    }
                    self.ddl.mark_created_ahead(wanted);
                    return Ok(true);
                }
            }
            if frame.is_last() {
                break;
            }
        }
        Ok(false)
    }
}
