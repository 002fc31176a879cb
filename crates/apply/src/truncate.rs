//! Applies a `TRUNCATE` on the fast path. If the tables have no concurrently written rows, all rows are removed with
//! one statement and the transaction continues normally. This covers nearly every bulk load that empties its table
//! first.

use synapsedb_cluster::postgres::as_owner::OwnerStatement;
use synapsedb_core::change::Change;
use synapsedb_core::history::{WriteScope, Writer};
use synapsedb_core::time::Timestamp;
use synapsedb_replica::recent;
use synapsedb_spool::Header;

use super::delivery::sql_bound;
use super::plan::Plan;
use super::session::{ApplySession, Parameter};
use super::worker::{ApplyResult, ApplyWorker};

impl ApplyWorker<'_> {
    /// Empties tables that have only rows here which the truncate had seen. Where others have written meanwhile, its
    /// transaction is applied row by row.
    pub(super) async fn truncate(&mut self, relations: &[u32]) -> ApplyResult<()> {
        let plans = self.truncated(relations).await?;
        let Some(tables) = table_list(&self.plans, &plans) else { return Ok(()) };
        let has_policy = |plan: &usize| {
            self.plans[*plan].keys.as_ref().is_some_and(|keys| keys.policy().is_some())
        };
        if plans.iter().any(has_policy) {
            return Err(self
                .refuse("TRUNCATE affects a table with a non-default conflict policy".to_owned()));
        }
        self.lock_for_truncate(relations, &tables).await?;
        for plan in &plans {
            let relations = relations.to_vec();
            let (cascade, restart_identity) = (false, false);
            self.note(*plan, &[Change::Truncate { relations, cascade, restart_identity }])?;
        }
        // Many rows may be looked at.
        self.session.limit_statements(0)?;
        // Without its slot nobody says what was written here.
        let told = !self.recent.node.activity.has_lost_slot();
        if told {
            self.await_local_decoding().await?;
        }
        // A partition that the truncate does not name was made elsewhere meanwhile.
        let has_partitions = plans.iter().any(|plan| self.plans[*plan].is_partitioned);
        if !(told && self.has_seen_all()) && (has_partitions || self.holds_unseen(&plans).await?) {
            return Err(
                self.refuse("TRUNCATE affects rows that were written concurrently".to_owned())
            );
        }
        let truncate = truncate_statement(&mut self.session, &self.plans, &plans, &tables);
        self.session.queue(&truncate, &[])?;
        Ok(self.session.limit_statements(self.recent.node.config.row_timeout_ms)?)
    }

    /// Locks the tables of a truncate, which are listed as by [`table_list`], without holding up their readers.
    pub(super) async fn lock_for_truncate(
        &mut self,
        relations: &[u32],
        tables: &str,
    ) -> ApplyResult<()> {
        for plan in self.truncated(relations).await? {
            if self.plans[plan].filter.is_some() {
                let table = [Parameter::Text(self.plans[plan].table().as_bytes())];
                self.session.queue(
                    r#"select synapsedb.archive_entry($1::text::regclass, '{"reset": -1}')"#,
                    &table,
                )?;
            }
        }
        self.session.prepare("", include_str!("sql/lock_tables.sql"))?;
        let blockers =
            self.blocker_watch(relations.first().map_or(0, |relation| *relation as usize));
        let tables = [Parameter::Text(tables.as_bytes())];
        match blockers.during(self.session.lookup("", &tables)).await? {
            Some(_) => Ok(()),
            None => Err(self.failure().await),
        }
    }

    /// The plans of the tables that a truncate names.
    pub(super) async fn truncated(&mut self, relations: &[u32]) -> ApplyResult<Vec<usize>> {
        let mut plans = Vec::with_capacity(relations.len());
        for relation in relations {
            // A table of the internal schema was left out by the publisher.
            if self.plans.named(*relation).is_some() {
                plans.push(self.plan(*relation).await?);
            }
        }
        Ok(plans)
    }

    /// Whether there is a row whose writer the open transaction may not have seen.
    async fn holds_unseen(&mut self, plans: &[usize]) -> ApplyResult<bool> {
        // Not that from the beginning of the transaction: until the table was locked, others may have written to it.
        let Some(header) = self.cursor.header() else { return Ok(true) };
        let bound = sql_bound(self.truncate_bound(header));
        for plan in plans {
            let (table, seen) =
                (self.plans[*plan].table(), self.plans[*plan].seen("$1::timestamptz"));
            let unseen =
                format!("select from only {table} as t where ({seen}) is not true limit 1");
            let unseen = OwnerStatement::new(table, &unseen, &[Some(&bound)]);
            let unseen = self.session.owner_statement(unseen).count();
            self.session.prepare("", &unseen)?;
            let Some(rows) = self.session.lookup("", &[]).await? else {
                return Err(self.failure().await);
            };
            if !rows.is_empty() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// The commit time up to which a truncate had seen every writer. Unlike a row change, it does not win against an
    /// older write that it had not seen.
    pub(super) fn truncate_bound(&self, header: &Header) -> Timestamp {
        let (history, version) =
            (self.recent.history(), recent::version(self.source.origin, header));
        let bound = self.seen_until(&history, header, WriteScope::Row);
        let unseen = history.earliest_unseen(&Writer { version, vector: &header.vector });
        unseen.map_or(bound, |unseen| bound.min(unseen.plus_us(-1)))
    }

    /// Whether the open transaction had seen everything that is known to be written here.
    pub(super) fn has_seen_all(&self) -> bool {
        let Some(header) = self.cursor.header() else { return false };
        let version = recent::version(self.source.origin, header);
        self.recent.history().has_seen_all(&Writer { version, vector: &header.vector })
    }
}

/// The tables of plans as a list for a statement that is about nothing but them; `None` without any. One with
/// partitions is never meant alone.
pub(super) fn table_list(cache: &[Plan], plans: &[usize]) -> Option<String> {
    let named = |plan: &usize| {
        let plan = &cache[*plan];
        format!("{}{}", if plan.is_partitioned { "" } else { "only " }, plan.table())
    };
    let tables: Vec<_> = plans.iter().map(named).collect();
    (!tables.is_empty()).then(|| tables.join(", "))
}

/// The statement that removes all rows of the plans' tables, which are listed as by [`table_list`]. RESTART
/// IDENTITY is for the node that ran it: the others give other numbers.
pub(super) fn truncate_statement(
    session: &mut ApplySession,
    cache: &[Plan],
    plans: &[usize],
    tables: &str,
) -> String {
    let first = OwnerStatement::new(cache[plans[0]].table(), &format!("truncate {tables}"), &[]);
    let all = plans[1..].iter().fold(first, |all, plan| all.also(cache[*plan].table()));
    session.owner_statement(all).count()
}
