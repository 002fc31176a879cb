//! What the local catalogs must have before rows can be written: plans of tables, and DDL repeated from the stream.

use anyhow::{Context as _, Result};
use bytes::Bytes;
use synapsedb_core::change::Relation;
use synapsedb_core::history::Seen;
use synapsedb_core::ids::NodeId;
use synapsedb_core::time::Timestamp;
use synapsedb_pg::pgoutput::Message;
use synapsedb_pg::{quote, sql};

use super::column::{Access, Local, LocalColumn};
use super::lane::{Lane, Step};
use super::plan::Plan;
use super::session::{Parameter, Purpose, text};
use super::slow::Trouble;
use crate::ddl::{Ddl, PREFIX as DDL_PREFIX};
use crate::recent::foreign_keys::{Concern, ForeignKeys};
use crate::recent::keys::{LocalKeys, UniqueIndex, table_digest};
use crate::this_node::tablespace;

/// What a lane has repeated of the DDL of its origin.
pub(super) struct RepeatedDdl {
    /// The tags of the open transaction's statements so far.
    tags: Vec<String>,
    /// The tables of the open transaction that were made ahead of their place in it.
    ahead: Vec<(String, String)>,
}

impl RepeatedDdl {
    pub(super) fn new() -> Self {
        Self { tags: Vec::new(), ahead: Vec::new() }
    }

    /// A transaction begins.
    pub(super) fn begin(&mut self) {
        self.tags.clear();
        self.ahead.clear();
    }

    /// The tag of a statement of the open transaction.
    pub(super) fn tag(&self, index: usize) -> Option<String> {
        self.tags.get(index).cloned()
    }

    /// Counts a statement in, and answers its place.
    fn next(&mut self, tag: &str) -> usize {
        self.tags.push(tag.to_owned());
        self.tags.len() - 1
    }
}

/// A column that was dropped here.
struct Dropped {
    name: String,
    seen: bool,
}

impl Lane<'_> {
    pub(super) async fn ddl(&mut self, ddl: &Ddl) -> Step<()> {
        let index = self.ddl.next(&ddl.tag);
        if self.ddl.ahead.iter().any(|table| ddl.makes(table)) {
            return Ok(());
        }
        match ddl.statement() {
            Ok(Some(statement)) => self.run_ddl(ddl, &statement, index).await,
            Ok(None) => Ok(()),
            Err(error) => Err(self.refuse(format!("{}: {error:#}", ddl.tag))),
        }
    }

    async fn run_ddl(&mut self, ddl: &Ddl, statement: &str, index: usize) -> Step<()> {
        let settings = ddl.settings.iter().flatten();
        let by_default =
            settings.clone().any(|(name, value)| name == "default_tablespace" && !value.is_empty());
        if by_default || sql::mentions(statement, "tablespace") {
            self.make_tablespaces().await?;
        }
        let settings = serde_json::to_string(&ddl.settings.clone().unwrap_or_default())
            .context("write down the settings of a statement")?;
        let run = [&ddl.role, &ddl.search_path, statement, &settings];
        let run = run.map(|text| Parameter::Text(text.as_bytes()));
        self.recent.marking.note_ddl(&ddl.tag);
        // An index or a new column may take hours.
        self.limit_statements(0)?;
        self.session.expect_owner_code();
        self.session.execute("ddl", &run, Purpose::Ddl(index))?;
        // Waited for, since what follows may depend on the catalogs as they are now.
        if self.session.lookup("ddl_done", &[]).await?.is_none() {
            return Err(self.failure().await);
        }
        self.limit_statements(self.recent.node.config.row_timeout_ms)?;
        self.recent.catalog_changed();
        self.plans.forget_all();
        self.recent.node.metrics.applied_ddl.inc();
        Ok(())
    }

    /// Makes the tablespaces that the cluster has and this node has not: PostgreSQL makes none inside of a transaction.
    async fn make_tablespaces(&mut self) -> Step<()> {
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

    /// How long a statement of the open transaction may take from now on; 0 for as long as it needs.
    pub(super) fn limit_statements(&mut self, limit_ms: u64) -> Step<()> {
        let limit = limit_ms.to_string();
        self.session.execute("limit", &[Parameter::Text(limit.as_bytes())], Purpose::Other)?;
        Ok(())
    }

    /// The plan for a relation that this transaction has named, made when it is first needed.
    pub(super) async fn plan(&mut self, relation: u32) -> Step<usize> {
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
                "there is no table {}.{} here: create it as at the origin, and the stream goes on",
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
        if keys.policy.is_some() && !self.recent.node.board.has_lost_slot() {
            // It may have been changed here just now: what had not seen that is settled by the one before.
            self.await_told().await?;
        }
        let concerns = self.foreign_keys(&described).await?;
        let dropped = self.dropped_columns(&described).await?;
        let is_here = |name: &str| local.columns.iter().any(|found| found.name == name);
        // One that was made anew here is not the one of who has not seen the drop.
        let gone = dropped.iter().filter(|column| !column.seen || !is_here(&column.name));
        let gone: Vec<String> = gone.map(|column| column.name.clone()).collect();
        let is_here_anew = dropped.iter().any(|column| is_here(&column.name));
        local.gone = gone;
        let mut plan = Plan::new(number, &described, &local, keys, self.check.clone())
            .map_err(|error| self.refuse(error.to_string()))?;
        plan.searches_schema = self.slow.searches_schema(plan.table());
        plan.foreign = ForeignKeys::new(&described, &concerns);
        // Where a column is here anew, the next transaction may need another plan.
        Ok(self.plans.add(plan, raw, !is_here_anew))
    }

    /// As [`Lane::await_decoded`], for a transaction that is not applied row by row.
    pub(super) async fn await_told(&mut self) -> Step<()> {
        match self.await_decoded().await {
            Ok(()) => Ok(()),
            Err(Trouble::Stop(stop)) => Err(stop),
            Err(Trouble::Row { reason, .. }) => Err(self.refuse(reason)),
        }
    }

    /// What a statement of the lane's tells of a local table.
    async fn look_up(
        &mut self,
        statement: &str,
        relation: &Relation,
    ) -> Step<Vec<Vec<Option<Bytes>>>> {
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
    async fn local_table(&mut self, relation: &Relation) -> Step<Option<Local>> {
        let rows = self.look_up("table", relation).await?;
        let columns = rows.iter().filter(|row| row[1].is_some()).map(|row| {
            Ok(LocalColumn {
                name: text(row, 1)?.to_owned(),
                type_name: text(row, 2)?.to_owned(),
                always_identity: text(row, 3)? == "t",
                generated: text(row, 4)? == "t",
                in_primary_key: text(row, 5)? == "t",
                missing: row[6].as_ref().map(|_| text(row, 6).map(str::to_owned)).transpose()?,
            })
        });
        let columns = columns.collect::<Result<_>>()?;
        let Some(row) = rows.first() else { return Ok(None) };
        let ever = text(row, 7)?.parse().context("read how many columns a table has had")?;
        let is = |at: usize| text(row, at).map(|told| told == "t");
        Ok(Some(Local {
            columns,
            ever,
            gone: Vec::new(),
            holds_more: is(8)?,
            fires: is(9)?,
            key_is_deferrable: is(10)?,
            is_partitioned: is(11)?,
            search_indexes: Vec::new(),
            access: match &row[12] {
                Some(_) => Access::Guarded(text(row, 12)?.to_owned()),
                None => Access::Owner,
            },
        }))
    }

    /// The columns that were dropped here lately, and whether the open transaction had seen that.
    async fn dropped_columns(&mut self, relation: &Relation) -> Step<Vec<Dropped>> {
        let node = self.check.without_origin("r");
        let sql = include_str!("sql/dropped_columns.sql").replace("{without_origin}", &node);
        self.session.prepare("", &sql)?;
        let rows = self.look_up("", relation).await?;
        let dropped = rows.iter().map(|row| {
            let name = text(row, 0)?.to_owned();
            Ok(Dropped { name, seen: self.has_seen_drop(row)? })
        });
        Ok(dropped.collect::<Result<_>>()?)
    }

    /// Whether the open transaction had seen the transaction that a row of `dropped_columns.sql` tells.
    fn has_seen_drop(&self, row: &[Option<Bytes>]) -> Result<bool> {
        let (Some(_), Some(header)) = (&row[3], &self.header) else { return Ok(true) };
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
        Ok(self.recent.history().seen(here, vector, writer, time, xid) == Seen::Covered)
    }

    async fn local_keys(&mut self, relation: &Relation) -> Step<LocalKeys> {
        let rows = self.look_up("keys", relation).await?;
        let indexes = rows.iter().map(|row| {
            let flags = [text(row, 1)? == "t", text(row, 2)? == "t", text(row, 3)? == "t"];
            UniqueIndex::new(text(row, 0)?, flags, text(row, 4)?)
        });
        let indexes = indexes.collect::<Result<_>>()?;
        let policy = rows.first().and_then(|row| text(row, 5).ok());
        let table = table_digest(&relation.schema, &relation.name);
        let history = self.recent.history();
        Ok(LocalKeys::new(indexes, policy).changing(history.has_policy_changes(table)))
    }

    async fn foreign_keys(&mut self, relation: &Relation) -> Step<Vec<Concern>> {
        let rows = self.look_up("foreign_keys", relation).await?;
        let concern =
            |row: &Vec<_>| Concern::new(text(row, 0)?, text(row, 1)? == "t", text(row, 2)? == "t");
        Ok(rows.iter().map(concern).collect::<Result<_>>()?)
    }

    /// `CREATE TABLE AS`: its rows come before the message that creates the table. In the whole transaction the message
    /// is found ahead.
    async fn create_ahead(&mut self, relation: &Relation) -> Step<bool> {
        Box::pin(self.await_whole()).await?;
        let wanted = (relation.schema.clone(), relation.name.clone());
        let mut ahead = self.source.spool.reader_after(self.sent)?;
        while let Some(frame) = ahead.try_next()? {
            for message in frame.messages().filter(|message| message.first() == Some(&b'M')) {
                let Message::LogicalMessage { prefix: DDL_PREFIX, content, .. } =
                    self.decode(&message)?
                else {
                    continue;
                };
                let ddl = Ddl::parse(content).map_err(|error| self.unreadable(&error))?;
                if ddl.makes(&wanted) {
                    // Its role may have come just before.
                    self.flush_batch()?;
                    self.run_ddl(&ddl, &ddl.query, 0).await?;
                    // Its script has filled them here too; the rows that follow are those of the origin.
                    for (schema, name) in &ddl.fills {
                        let table = quote::qualified(schema, name);
                        self.session.queue(&format!("delete from only {table}"), &[])?;
                    }
                    self.ddl.ahead.push(wanted);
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
