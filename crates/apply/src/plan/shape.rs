//! The kinds of statements that a plan generates, for one row or many, and where each kind reads its values.

use synapsedb_core::change::{Change, OldTuple, Value};

use super::element::Element;

/// The smallest batch that is sent as arrays. For fewer rows, individual statements are cheaper.
pub(crate) const BATCH_ROWS_MIN: usize = 4;

/// Identifies a statement of a plan.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) enum Shape {
    /// One row.
    Insert,
    /// Many rows as one array per column.
    #[default]
    InsertMany,
    /// The columns that are present (an unchanged TOAST value is not).
    Update(Vec<bool>),
    /// Many rows, each by its own key, as one array per column and per part of the key.
    UpdateMany(Vec<bool>),
    /// One row.
    Delete,
    /// Many rows as one array per part of the key.
    DeleteMany,
}

impl Shape {
    /// Whether the statement leaves part of the row unchanged.
    pub(crate) fn omits_values(&self) -> bool {
        match self {
            Self::Update(present) | Self::UpdateMany(present) => present.contains(&false),
            Self::Insert | Self::InsertMany | Self::Delete | Self::DeleteMany => false,
        }
    }

    /// The multi-row form of this shape.
    pub(crate) fn many(self) -> Self {
        match self {
            Self::Insert | Self::InsertMany => Self::InsertMany,
            Self::Update(present) | Self::UpdateMany(present) => Self::UpdateMany(present),
            Self::Delete | Self::DeleteMany => Self::DeleteMany,
        }
    }
}

/// Where a statement finds its values.
#[derive(Clone, Copy)]
pub(crate) enum ValueSource {
    /// In a prepared statement: parameters `$1`, `$2`, …
    Statement,
    /// As [`Statement`](Self::Statement), but no parameter is cast. The table's owner, as whom the statement may run,
    /// need not have the privilege to name the columns' types.
    Uncast,
    /// In a prepared multi-row statement: columns `c1`, `c2`, … of `s`, which unnests the array parameters.
    Many,
    /// In a procedure: variables `c1`, `c2`, …, numbered after this offset, and the bound `bound_`.
    Procedure(usize),
    /// In a procedure, for a group's rows of one kind: columns `c1`, `c2`, … of `s`, which unnests the arrays `v1`,
    /// `v2`, …, numbered after `before`, and the bound of each row, `s.b`.
    Group {
        /// The number of the kind. The rows of kind 1 are the elements `f1` to `t1`, and `b1` has their bounds.
        kind: usize,
        /// How many arrays of values belong to earlier kinds.
        before: usize,
    },
    /// As [`Group`](Self::Group), for a group that has one such row: the elements at `f1`, without a join.
    Only {
        /// The number of the kind.
        kind: usize,
        /// How many arrays of values belong to earlier kinds.
        before: usize,
    },
}

impl ValueSource {
    /// The value with this number, counted from 1 within the statement.
    pub(crate) fn value(self, number: usize, type_name: &str) -> String {
        match self {
            Self::Statement | Self::Uncast => format!("${number}"),
            Self::Many | Self::Group { .. } => cast(&format!("s.c{number}"), type_name),
            Self::Procedure(before) => cast(&format!("c{}", before + number), type_name),
            Self::Only { kind, before } => {
                cast(&format!("v{}[f{kind}]", before + number), type_name)
            }
        }
    }

    /// The commit time up to which writers were certainly seen. As a parameter, it follows the values.
    pub(crate) fn bound(self, number: usize) -> String {
        match self {
            Self::Statement | Self::Uncast | Self::Many => format!("${number}::timestamptz"),
            Self::Procedure(_) => "bound_".to_owned(),
            Self::Group { .. } => "s.b".to_owned(),
            Self::Only { kind, .. } => format!("b{kind}[f{kind}]"),
        }
    }

    /// Like [`Self::require_rows`] for a DELETE whose rows may be missing. Those that exist must satisfy `check`.
    pub(super) fn delete_if_present(self, sql: &str, check: &str, count: usize) -> String {
        let statement = format!(
            "with met as ({sql} returning {check} as is_seen) \
             select synapsedb.unmet() where exists (select from met where is_seen is not true)"
        );
        match self {
            Self::Statement | Self::Uncast => statement,
            Self::Many => format!("{statement} or (select count(*) from met) > ${count}::bigint"),
            Self::Procedure(_) | Self::Group { .. } | Self::Only { .. } => {
                format!("{sql} and {check}")
            }
        }
    }

    /// Makes a statement raise `SY001` unless it affects its row, or as many rows as parameter `count` specifies. A
    /// procedure has its own check.
    pub(super) fn require_rows(self, sql: String, count: usize) -> String {
        match self {
            Self::Many => format!(
                "with met as ({sql} returning 1) \
                 select synapsedb.unmet() where (select count(*) from met) <> ${count}::bigint"
            ),
            Self::Statement | Self::Uncast => format!(
                "with met as ({sql} returning 1) \
                 select synapsedb.unmet() where not exists (select from met)"
            ),
            Self::Procedure(_) | Self::Group { .. } | Self::Only { .. } => sql,
        }
    }
}

/// A change of one row, for which there is a [`Shape`].
pub(crate) enum RowChange<'t, 'v> {
    /// The row.
    Insert(&'t [Value<'v>]),
    /// The old key or row, and the new row.
    Update(&'t [Value<'v>], &'t [Value<'v>]),
    /// The old key or row.
    Delete(&'t [Value<'v>]),
}

impl<'t, 'v> RowChange<'t, 'v> {
    /// The row change that `change` describes; `None` for a `TRUNCATE`.
    pub(crate) fn of(change: &'t Change<'v>) -> Option<Self> {
        Some(match change {
            Change::Insert { new, .. } => Self::Insert(new),
            Change::Update { old: Some(OldTuple::Key(old) | OldTuple::Full(old)), new, .. } => {
                Self::Update(old, new)
            }
            Change::Update { old: None, new, .. } => Self::Update(new, new),
            Change::Delete { old: OldTuple::Key(old) | OldTuple::Full(old), .. } => {
                Self::Delete(old)
            }
            Change::Truncate { .. } => return None,
        })
    }

    pub(crate) fn shape(&self) -> Shape {
        match self {
            Self::Insert(_) => Shape::Insert,
            Self::Update(_, new) => {
                Shape::Update(new.iter().map(|value| *value != Value::Unchanged).collect())
            }
            Self::Delete(_) => Shape::Delete,
        }
    }
}

/// An element of an array as a value of the column's type.
fn cast(value: &str, type_name: &str) -> String {
    let element = Element::of(type_name);
    if element != Element::Text || type_name == element.sql() {
        value.to_owned()
    } else {
        format!("{value}::{type_name}")
    }
}
