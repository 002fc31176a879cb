//! Generates the SQL of the procedures that apply transactions of one shape.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use synapsedb_cluster::postgres::as_owner::{self, Argument};
use synapsedb_pg::quote;

use super::run::Statement;
use crate::pipeline::run_timer::RunLimit;
use crate::plan::Plan;
use crate::plan::element::Element;
use crate::plan::shape::{RowChange, Shape, ValueSource};

/// The most statements that a transaction in a run can have.
pub(super) const STATEMENTS_MAX: usize = 32;
/// The maximum number of statements if the procedure contains each statement separately.
const EACH_MAX: usize = 8;

/// How many arrays a procedure can take: PostgreSQL allows 100 arguments, and three are not arrays.
const ARRAYS_MAX: usize = 97;

/// How a procedure applies the transactions of a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum ProcedureForm {
    /// Each transaction runs its own statements, in their order.
    Each,
    /// One statement writes all rows of a kind (table, operation and transmitted columns), in any order.
    Together,
    /// Like [`Each`](Self::Each), in one `DO` block that runs as the owner of tables with user code.
    AsOwner,
}

/// The structure that all transactions of a procedure share.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct TransactionShape {
    pub(super) form: ProcedureForm,
    /// The plan and shape of each kind of row, or of each statement if the transactions run separately.
    kinds: Vec<(usize, Shape)>,
}

impl TransactionShape {
    /// The shape of a transaction; `None` if no procedure can apply the transaction.
    pub(super) fn of(statements: &[Statement<'_>], plans: &[Plan]) -> Option<Self> {
        let shape = |statement: &Statement<'_>| {
            Some((statement.plan, RowChange::of(&statement.change)?.shape()))
        };
        let mut kinds: Vec<(usize, Shape)> = Vec::new();
        for statement in statements {
            if !kinds.iter().any(|kind| statement.is_of(kind)) {
                kinds.push(shape(statement)?);
            }
        }
        let apart = |(at, (plan, shape)): (usize, &(usize, Shape))| {
            let table = plans[*plan].digest;
            plans[*plan].can_group(shape)
                && kinds[..at].iter().all(|(before, _)| plans[*before].digest != table)
        };
        let has_user_code = kinds.iter().any(|(plan, _)| plans[*plan].has_user_code());
        if !has_user_code && kinds.iter().enumerate().all(apart) {
            return Some(Self { form: ProcedureForm::Together, kinds });
        }
        let all = statements.iter().filter_map(shape).collect();
        let form = if has_user_code { ProcedureForm::AsOwner } else { ProcedureForm::Each };
        (statements.len() <= EACH_MAX).then_some(Self { form, kinds: all })
    }

    /// Whether a transaction of these statements has this shape.
    pub(super) fn has(&self, statements: &[Statement<'_>]) -> bool {
        match self.form {
            ProcedureForm::Each | ProcedureForm::AsOwner => {
                let mut both = self.kinds.iter().zip(statements);
                self.kinds.len() == statements.len()
                    && both.all(|(kind, statement)| statement.is_of(kind))
            }
            ProcedureForm::Together => {
                let found = statements.iter().try_fold(0u64, |found, statement| {
                    let kind = self.kinds.iter().position(|kind| statement.is_of(kind))?;
                    Some(found | 1 << kind)
                });
                found == Some((1 << self.kinds.len()) - 1)
            }
        }
    }

    /// The index of the kind of the statement at this position in a transaction.
    pub(super) fn kind_of(&self, place: usize, statement: &Statement<'_>) -> Option<usize> {
        match self.form {
            ProcedureForm::Each | ProcedureForm::AsOwner => Some(place),
            ProcedureForm::Together => self.kinds.iter().position(|kind| statement.is_of(kind)),
        }
    }
}

/// A procedure that applies runs of one shape.
pub(super) struct Procedure {
    pub(super) shape: TransactionShape,
    /// The prepared CALL.
    pub(super) call: String,
    /// One entry per kind of row, or per statement if the transactions run separately.
    pub(super) statements: Vec<ProcedureStatement>,
    pub(super) limit: RunLimit,
}

/// A statement of a procedure.
pub(super) struct ProcedureStatement {
    /// How its values are sent.
    pub(super) elements: Vec<Element>,
    /// Whether this is a multi-row statement that must find all of its rows.
    pub(super) checks_row_count: bool,
}

impl Procedure {
    pub(super) fn new(name: &str, shape: TransactionShape, plans: &[Plan]) -> Self {
        let repeated = |(plan, kind): &(usize, Shape)| ProcedureStatement {
            elements: plans[*plan].elements(kind),
            checks_row_count: shape.form == ProcedureForm::Together && *kind != Shape::Insert,
        };
        let statements = shape.kinds.iter().map(repeated).collect();
        Self { call: name.to_owned(), statements, shape, limit: RunLimit::default() }
    }

    /// The names and element types of the array parameters.
    fn arrays(&self) -> Vec<(String, &'static str)> {
        let mut arrays = vec![("lsns".to_owned(), "pg_lsn"), ("times".to_owned(), "timestamptz")];
        if self.shape.form != ProcedureForm::Together {
            arrays.push(("bounds".to_owned(), "timestamptz"));
        }
        if self.shape.form == ProcedureForm::AsOwner {
            arrays.push(("settings".to_owned(), "text"));
        }
        let mut number = 0;
        for (kind, statement) in (1..).zip(&self.statements) {
            if self.shape.form == ProcedureForm::Together {
                arrays.push((format!("e{kind}"), "integer"));
            }
            if statement.checks_row_count {
                arrays.push((format!("b{kind}"), "timestamptz"));
                arrays.push((format!("m{kind}"), "integer"));
            }
            for element in &statement.elements {
                number += 1;
                arrays.push((format!("v{number}"), element.sql()));
            }
        }
        arrays
    }

    /// Whether the server can create the procedure.
    pub(super) fn is_possible(&self) -> bool {
        self.arrays().len() <= ARRAYS_MAX
    }

    /// The `CALL` statement. `$1` is the LSN of the preceding transaction, and `$2` the lock timeout of a group.
    pub(super) fn call_sql(&self) -> String {
        let places = (3..).zip(self.arrays());
        let places = places.map(|(place, (_, element))| format!(", ${place}::{element}[]"));
        let places: String = places.collect();
        format!("call pg_synapsedb.{}($1::pg_lsn, $2::text{places}, 0)", self.call)
    }

    /// The statement that creates the procedure.
    pub(super) fn create_sql(&self, plans: &[Plan]) -> String {
        let body = match self.shape.form {
            ProcedureForm::Each => self.each(plans),
            ProcedureForm::Together => self.together(plans),
            ProcedureForm::AsOwner => self.owner_block(plans),
        };
        let arrays = self.arrays();
        let arrays = arrays.iter().map(|(name, element)| format!(", {name} {element}[]"));
        let arrays: String = arrays.collect();
        format!(
            "create procedure pg_synapsedb.{}(previous pg_lsn, patience text{arrays}, inout ineffective bigint) \
             language plpgsql as {}",
            self.call,
            quote::literal(&body)
        )
    }

    /// The statements of one transaction, which read their values from variables.
    fn transaction(&self, plans: &[Plan]) -> String {
        let mut statements = String::new();
        let kinds = &self.shape.kinds;
        let writes =
            |(plan, kind): &(usize, Shape)| *kind == Shape::Insert || plans[*plan].has_versions();
        if !kinds.iter().any(writes) {
            // A transaction that changes nothing would not be recorded as applied.
            statements.push_str("perform pg_catalog.pg_current_xact_id(); ");
        }
        let mut before = 0;
        for ((plan, kind), repeated) in kinds.iter().zip(&self.statements) {
            let plan = &plans[*plan];
            let sql = plan.row(kind, ValueSource::Procedure(before));
            let is_owners = self.shape.form == ProcedureForm::AsOwner;
            let sql = if is_owners { plan.without_guard(&sql) } else { sql.as_str().into() };
            let _ = write!(statements, "{sql}; ");
            if *kind != Shape::Insert {
                statements.push_str(match plan.has_versions() {
                    true => "if not found then raise exception using errcode = 'SY001'; end if; ",
                    false => "if not found then ineffective := ineffective + 1; end if; ",
                });
            }
            before += repeated.elements.len();
        }
        statements
    }

    /// Concatenates a text for each value of a transaction, given its number and type.
    fn for_values(&self, text: fn(usize, &str) -> String) -> String {
        let elements = self.statements.iter().flat_map(|statement| &statement.elements);
        (1..).zip(elements).map(|(number, element)| text(number, element.sql())).collect()
    }

    /// The body that applies one transaction after the other.
    fn each(&self, plans: &[Plan]) -> String {
        format!(
            include_str!("sql/apply_each.plpgsql"),
            variables = self.for_values(|number, element| format!(" c{number} {element};")),
            arrays = self.for_values(|number, _| format!(", v{number}")),
            names = self.for_values(|number, _| format!(", c{number}")),
            statements = self.transaction(plans),
        )
    }

    /// The body that runs each group as the owner of its tables. A `DO` block has no parameters, so the values of the
    /// group become array literals.
    fn owner_block(&self, plans: &[Plan]) -> String {
        let block = format!(
            include_str!("sql/owner_block.plpgsql"),
            variables = self.for_values(|number, element| format!(" c{number} {element};")),
            arrays = self.for_values(|number, element| format!(", ${}::{element}[]", number + 1)),
            names = self.for_values(|number, _| format!(", c{number}")),
            statements = self.transaction(plans),
        );
        let arrays = format!("bounds{}", self.for_values(|number, _| format!(" v{number}")));
        let literal = |array| format!("pg_catalog.quote_literal({array}[first_:last_]::text)");
        let literals: Vec<_> = arrays.split(' ').map(literal).collect();
        let arguments: Vec<_> = literals.iter().map(|sql| Argument::Expression(sql)).collect();
        // The first table gets the privileges that its owner has revoked, which takes catalog writes.
        let tables = self.shape.kinds.iter().map(|(plan, _)| &plans[*plan]);
        let tables: BTreeSet<_> =
            tables.map(|plan| (!plan.has_user_code(), plan.table())).collect();
        let statements = format!(
            "perform synapsedb.run_owner_block({}, {}, settings[1]::jsonb);",
            quote::literal(&as_owner::array(tables.into_iter().map(|(_, table)| Some(table)))),
            as_owner::bind(&block, &arguments),
        );
        format!(include_str!("sql/apply_together.plpgsql"), variables = "", statements = statements)
    }

    /// The body that applies all transactions of a group together.
    fn together(&self, plans: &[Plan]) -> String {
        let (mut variables, mut statements) = (String::new(), String::new());
        let mut before = 0;
        for (number, ((plan, kind), repeated)) in
            (1..).zip(self.shape.kinds.iter().zip(&self.statements))
        {
            let _ = write!(variables, " f{number} integer := 1; t{number} integer;");
            let sql = |place| plans[*plan].row(kind, place);
            let only = sql(ValueSource::Only { kind: number, before });
            let many = sql(ValueSource::Group { kind: number, before });
            let _ = write!(
                statements,
                "t{number} := e{number}[last_]; \
                 if f{number} = t{number} then {only}; else {many}; end if; "
            );
            if repeated.checks_row_count {
                let _ = write!(
                    statements,
                    "get diagnostics met_ = row_count; \
                     if met_ <> m{number}[last_] then raise exception using errcode = 'SY001'; end if; "
                );
            }
            let _ = write!(statements, "f{number} := t{number} + 1; ");
            before += repeated.elements.len();
        }
        format!(
            include_str!("sql/apply_together.plpgsql"),
            variables = variables,
            statements = statements
        )
    }
}
