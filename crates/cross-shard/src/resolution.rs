//! Analyzes a statement with the names and the plan that its server reports (`shard_plans.sql`).

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;
use synapsedb_core::shard::ShardSet;
use synapsedb_core::shard::schema::Schema;
use synapsedb_pg::quote;
use synapsedb_pg::sql::tree::{self, text};

use crate::analysis::Analysis;
use crate::collation::Collations;
use crate::encoding::Encoding;
use crate::names::{self, Names, Relations};
use crate::parameters::{Key, Parameters};
use crate::plan::{Reader, Scan, Selection};
use crate::references::{Access, Reference};
use crate::refusal::Refusal;

const EXPLAIN: &str = "explain (verbose, costs off, format json) ";

/// Statements that each return one value, and change nothing.
pub struct PlanRequest {
    /// The statements, of which the second takes the client's parameters.
    pub statements: [Vec<u8>; 3],
    /// The offset to add to an error position in the second statement to get the position in the client's statement.
    pub position_shift: isize,
}

impl PlanRequest {
    /// Builds the request for a statement; `None` if the statement has no plan, or names no relation.
    pub fn of(schema: &Schema, statement: &[u8], encoding: Encoding) -> Option<Self> {
        let analysis =
            Analysis::parse(Names { schema, resolved: None }, statement, encoding).ok()?;
        let relations = &analysis.references.relations;
        let query = match &analysis.query {
            _ if relations.is_empty() => return None,
            Some(range) => analysis.text[range.clone()].to_owned(),
            None if analysis.is_export => format!("select from only {}", relations.first()?),
            None => return None,
        };
        let names = Vec::from_iter(relations.iter().map(|name| quote::literal(name))).join(", ");
        let statements = [
            format!("select synapsedb.begin_plan(array[{names}])"),
            format!("{EXPLAIN}{query}"),
            "select synapsedb.end_plan()".to_owned(),
        ];
        let [begin, explain, end] = statements.map(|sql| encoding.encode(sql).ok());
        let start = analysis.query.map_or(0, |range| range.start);
        Some(Self {
            statements: [begin?, explain?, end?],
            position_shift: start.cast_signed() - EXPLAIN.len().cast_signed(),
        })
    }
}

impl Analysis {
    /// Analyzes a statement with the values that a [`PlanRequest`] has returned. The result is valid only for these
    /// parameters.
    ///
    /// # Errors
    /// The statement is not supported.
    pub fn resolve(
        schema: &Schema,
        statement: &[u8],
        encoding: Encoding,
        parameters: &Parameters<'_>,
        values: &[Vec<u8>],
    ) -> Result<Self, Refusal> {
        let [relations, plan, _] = values else { return Err(Refusal::unreadable()) };
        let (relations, collations) =
            names::parse_relations(&encoding.decode(relations)?).ok_or_else(Refusal::unreadable)?;
        let mut this =
            Self::parse(Names { schema, resolved: Some(&relations) }, statement, encoding)?;
        let may_have_rule = relations.values().any(|it| it.is_opaque);
        let is_opaque = this.references.has_function || may_have_rule;
        (this.is_resolved, this.references.is_opaque) = (true, is_opaque);
        if this.tables().is_empty() && !may_have_rule {
            return Ok(this);
        }
        let plan: Value =
            serde_json::from_str(&encoding.decode(plan)?).map_err(|_| Refusal::unreadable())?;
        if may_have_rule {
            this.check_upserts(schema, &relations, &plan)?;
        }
        let reader = Reader {
            schema,
            relations: &relations,
            encoding,
            limit: this.limit(parameters).filter(|_| !is_opaque),
            collations: Collations::new(
                &collations,
                (!is_opaque).then(|| this.texts()),
                parameters.iter().map(|it| it.r#type),
            ),
            changes_settings: this
                .texts()
                .iter()
                .any(|it| it.to_ascii_lowercase().contains("set_config")),
        };
        let mut scans = reader.scans(&plan);
        let has_one_limit = this.references.limits.len() == 1 && this.references.locking.len() <= 1;
        let (mut tables, mut hidden) = (BTreeMap::<_, Vec<_>>::new(), BTreeMap::new());
        for reference in this.tables_mut() {
            tables.entry(reference.qualified().to_owned()).or_default().push(reference);
        }
        for (table, mut references) in tables {
            ignore_renamed_filters(&references, &mut scans, is_opaque);
            let scans: Vec<_> = scans.iter().filter(|scan| scan.table.qualified == table).collect();
            for reference in &mut references {
                select_rows(reference, &scans, is_opaque);
            }
            if is_opaque {
                hidden.insert(table, unborrowed(&references, &scans));
            } else if let [one, other] = &mut references[..] {
                follow_subquery(one, other);
                follow_subquery(other, one);
            }
            // The rows are locked when they are borrowed, so their number must be exact.
            for reference in
                references.into_iter().filter(|it| it.access != Access::Read && !has_one_limit)
            {
                reference.planned.iter_mut().for_each(|rows| rows.first = None);
            }
        }
        this.hidden = hidden;
        Ok(this)
    }

    /// The largest sum of LIMIT and OFFSET, if all are known.
    pub(crate) fn limit(&self, parameters: &Parameters<'_>) -> Option<i64> {
        let add = |sum: i64, key: &Key| {
            let value: u32 =
                key.value(parameters, |number| self.has_one_type(number))?.parse().ok()?;
            Some(sum + i64::from(value))
        };
        let limits =
            self.references.limits.iter().map(|keys| keys.as_ref()?.iter().try_fold(0, add));
        // The planner adds LIMIT 1 for min() and max().
        Some(
            limits
                .collect::<Option<Vec<_>>>()?
                .into_iter()
                .max()?
                .max(i64::from(self.references.locking.is_empty())),
        )
    }

    /// The statement and its views.
    fn texts(&self) -> Vec<&str> {
        self.views.values().flat_map(Self::texts).chain([self.text.as_str()]).collect()
    }

    /// Refuses the upsert of a rule, or through a view that was not expanded. The planner calls no guard for it.
    fn check_upserts(
        &self,
        schema: &Schema,
        relations: &Relations,
        plan: &Value,
    ) -> Result<(), Refusal> {
        let mut pending = vec![plan];
        while let Some(node) = pending.pop() {
            pending.extend(tree::children(node));
            if node["Conflict Resolution"].is_null() {
                continue;
            }
            let name = text(&node["Relation Name"]);
            let described = relations.get(&quote::qualified(text(&node["Schema"]), name));
            if described.map_or(schema.tables.contains_key(name), |it| it.table.is_some())
                && !self.tables().iter().any(|it| it.access == Access::Upsert && it.name == name)
            {
                return Err(Refusal::unplanned(name));
            }
        }
        Ok(())
    }
}

/// Discards the scan filters that may use column aliases. A plan names columns by their aliases, which can be the names
/// of other columns. The aliases of a hidden scan are unknown.
fn ignore_renamed_filters(references: &[&mut Reference], scans: &mut [Scan<'_>], is_opaque: bool) {
    let is_own =
        |scan: &&mut Scan<'_>| references.iter().any(|it| it.qualified() == scan.table.qualified);
    let own: Vec<_> = scans.iter_mut().filter(is_own).collect();
    let named = references.iter().filter(|it| it.access < Access::Insert).count();
    if references.iter().any(|it| it.renames_columns) || is_opaque && own.len() > named {
        for scan in own {
            scan.rows = Selection::constant(ShardSet::ALL, true);
        }
    }
}

/// Sets the rows that a reference needs. A plan does not show which scan belongs to a reference, so the reference gets
/// the rows of all scans that can belong to it.
fn select_rows(reference: &mut Reference, scans: &[&Scan<'_>], is_opaque: bool) {
    let is_own: fn(&Scan<'_>) -> bool = match reference.access {
        Access::Read => |scan| !scan.is_target,
        Access::Lock => |scan| scan.is_locked,
        // Evaluating a condition requires the privilege to read the table, which the statement itself may not require.
        Access::Change if !reference.is_restricted || !reference.filters.is_empty() => {
            |scan| scan.is_target
        }
        Access::Change | Access::Insert | Access::Upsert => return,
    };
    let own = scans.iter().filter(|scan| is_own(scan)).map(|scan| &scan.rows);
    reference.planned = Some(Selection::union(own, reference.access == Access::Read));
    if is_opaque {
        (reference.keys, reference.joins) = (None, Vec::new());
    }
    // The statement's own text has the same collations on every node. Hidden scans can need other locked rows.
    if scans.iter().any(|scan| is_own(scan) && scan.lacks_collation)
        && !(is_opaque && reference.access == Access::Lock)
    {
        reference.joins.extend(reference.filters.iter().cloned());
    }
}

/// The shards of the scans whose rows no reference borrows.
fn unborrowed(references: &[&mut Reference], scans: &[&Scan<'_>]) -> ShardSet {
    let accesses: BTreeSet<_> = references.iter().map(|it| it.access).collect();
    let is_borrowed = |scan: &Scan<'_>| {
        scan.is_target && accesses.contains(&Access::Change)
            || scan.is_locked && accesses.contains(&Access::Lock)
    };
    scans
        .iter()
        .filter(|scan| !is_borrowed(scan))
        .fold(ShardSet::default(), |all, scan| all.with(scan.rows.shards))
}

/// If a statement changes only rows that its subquery returns, only the subquery's rows are borrowed.
fn follow_subquery(target: &mut Reference, source: &mut Reference) {
    let Some(rows) = &source.planned else { return };
    let is_unrestricted =
        target.joins.is_empty() && target.planned.as_ref().is_none_or(|it| it.condition == "true");
    let is_better = match source.access {
        Access::Lock => true,
        Access::Read => {
            rows.first.is_some() || is_unrestricted && !rows.condition.contains("synapsedb_1")
        }
        Access::Change | Access::Insert | Access::Upsert => false,
    };
    if is_better
        && target.access == Access::Change
        && target.selected_by == Some(source.location)
        && !(target.is_in_view || source.is_in_view)
    {
        target.planned = Some(Selection::constant(rows.shards, false));
        source.access = source.access.max(Access::Change);
    }
}
