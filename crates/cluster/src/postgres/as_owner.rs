//! Statements on users' tables. Such a statement may run code that the table's owner controls (triggers, index
//! expressions, checks, domains, casts), even if it is only a `SELECT`, so it must not run as the agent's superuser.
//!
//! This module builds calls of `synapsedb.as_owner()`, which `replication/sql/as_owner.sql` defines. That function
//! ends with `RESET ALL`: the session must have received its settings in the startup packet (see
//! [`settings`](super::settings)), and must not rely on named prepared statements after an error.

use synapsedb_pg::quote;

/// Must run before a transaction with [deferred](OwnerStatement::deferred) statements commits or sets constraints.
pub const FINISH: &str = "select synapsedb.finish_owner_code()";

/// Must be committed before a read-only transaction runs statements as owners, because it cannot create functions.
pub const PREPARE: &str = "select synapsedb.prepare_owner_functions()";

/// The argument that replaces a placeholder of an [`OwnerStatement`].
#[derive(Clone, Copy, Debug)]
pub enum Argument<'a> {
    /// A value, or NULL.
    Literal(Option<&'a str>),
    /// The outer query's parameter of this number. The server quotes it, so the agent need not copy a large value.
    Parameter(usize),
    /// An expression whose result is inserted as SQL text, without quoting.
    Expression(&'a str),
}

/// A statement that runs as the owner of its table if the table has user code, and otherwise as the agent.
#[derive(Clone, Debug)]
pub struct OwnerStatement {
    tables: Vec<String>,
    /// An SQL expression for the text of the statement.
    statement: String,
    always: bool,
    deferred: bool,
    search_path: Option<String>,
    settings: Option<String>,
    skips_checks: bool,
}

impl OwnerStatement {
    /// `table` is a quoted, qualified name. The parameters replace `$1`, `$2`, … in `sql` as untyped literals, whose
    /// types the server infers like those of untyped parameters.
    pub fn new(table: &str, sql: &str, parameters: &[Option<&str>]) -> Self {
        let arguments: Vec<_> = parameters.iter().copied().map(Argument::Literal).collect();
        Self::with_arguments(table, sql, &arguments)
    }

    /// Like [`OwnerStatement::new`], but some values may be parameters of the outer query.
    pub fn with_arguments(table: &str, sql: &str, arguments: &[Argument<'_>]) -> Self {
        Self {
            tables: vec![table.to_owned()],
            statement: bind(sql, arguments),
            // By now the name of the type may denote a domain, whatever the table's columns are.
            always: casts_to_user_type(sql),
            deferred: false,
            search_path: None,
            settings: None,
            skips_checks: false,
        }
    }

    /// Declares another table that the statement uses. The statement fails with 0A000 if tables of different owners
    /// have user code.
    pub fn also(mut self, table: &str) -> Self {
        self.tables.push(table.to_owned());
        self
    }

    /// Runs as the owner without checking for user code.
    pub fn always(self) -> Self {
        Self { always: true, ..self }
    }

    /// Leaves deferred triggers pending. The caller must run [`FINISH`] before it commits.
    pub fn deferred(self) -> Self {
        Self { deferred: true, ..self }
    }

    /// Lets the table's functions resolve unqualified names in this schema and in `public`.
    pub fn searching(self, schema: &str) -> Self {
        let path = format!("pg_catalog, {}, public, pg_temp", quote::ident(schema));
        Self { search_path: Some(path), ..self }
    }

    /// Runs as the owner, with the settings of the rows' writer in the JSON form of `writer_settings.sql`.
    pub fn with_settings(self, settings: String) -> Self {
        Self { settings: Some(settings), ..self }
    }

    /// Runs as the owner, without the table's checks that can reject a row which another node has accepted. The
    /// transaction must be able to write, and keeps the catalog rows of those checks locked.
    pub fn skipping_checks(self) -> Self {
        Self { skips_checks: true, ..self }
    }

    /// A query that returns the number of processed rows as a `bigint`, or no row if that number is zero.
    pub fn count(&self) -> String {
        format!("select n from {} as r (n bigint) where n > 0", self.call("null"))
    }

    /// A query that returns the statement's rows, whose columns have exactly these built-in types.
    pub fn rows(&self, types: &[&str]) -> String {
        let columns = (1..).zip(types).map(|(number, name)| format!("c{number} {name}"));
        let columns = columns.collect::<Vec<_>>().join(", ");
        format!("select * from {} as r ({columns})", self.call(&quote::literal(&columns)))
    }

    fn call(&self, columns: &str) -> String {
        let (function, option, settings) = match (self.settings.as_deref(), self.skips_checks) {
            (None, false) => ("as_owner", self.always, String::new()),
            (settings, skips) => ("as_owner_with", skips, format!(", {}", literal(settings))),
        };
        format!(
            "synapsedb.{function}({}, {}, {columns}, {option}, {}, {}{settings})",
            quote::literal(&array(self.tables.iter().map(|table| Some(table.as_str())))),
            self.statement,
            self.deferred,
            literal(self.search_path.as_deref()),
        )
    }
}

/// A further condition (` and …`) for a statement that runs as the agent on a table with this result of
/// `synapsedb.plain_signature()`. It raises `SY001` before the statement is planned if the result has changed.
pub fn plain_table_guard(table: &str, signature: &str) -> String {
    let expected = array([Some(format!("{signature}{table}"))]);
    format!(" and {}::pg_synapsedb.plain_table[] is not null", quote::literal(&expected))
}

/// The text form of a one-dimensional array, for use as a parameter.
pub fn array<T: AsRef<str>>(elements: impl IntoIterator<Item = Option<T>>) -> String {
    let mut array = TextArray::default();
    elements.into_iter().for_each(|element| array.push(element.as_ref().map(T::as_ref)));
    array.finish()
}

/// Builds the text form of a one-dimensional array, element by element.
#[derive(Default)]
pub struct TextArray(String);

impl TextArray {
    /// Appends an element; `None` is NULL.
    pub fn push(&mut self, element: Option<&str>) {
        self.0.push(if self.0.is_empty() { '{' } else { ',' });
        let Some(mut rest) = element else { return self.0.push_str("NULL") };
        self.0.push('"');
        while let Some(special) = rest.find(['"', '\\']) {
            self.0.extend([&rest[..special], "\\", &rest[special..=special]]);
            rest = &rest[special + 1..];
        }
        self.0.extend([rest, "\""]);
    }

    /// Returns the text representation of the array.
    pub fn finish(mut self) -> String {
        self.0.push_str(if self.0.is_empty() { "{}" } else { "}" });
        self.0
    }
}

fn literal(value: Option<&str>) -> String {
    value.map_or_else(|| "null".to_owned(), quote::literal)
}

/// Splits SQL into string literals, quoted names, line comments, words and single other characters. A doubled quote
/// yields two adjacent tokens. Neither our statements nor the server's deparsed expressions use other quoting.
fn tokens(sql: &str) -> impl Iterator<Item = &str> {
    let is_word = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '$') || !c.is_ascii();
    let mut rest = sql;
    std::iter::from_fn(move || {
        let length = match rest.chars().next()? {
            quote @ ('\'' | '"') => rest[1..].find(quote).map(|end| end + 2),
            '-' if rest.starts_with("--") => rest.find('\n'),
            ':' if rest.starts_with("::") => Some(2),
            first if is_word(first) => rest.find(|c| !is_word(c)),
            _ => Some(1),
        };
        let (token, after) = rest.split_at(length.unwrap_or(rest.len()));
        rest = after;
        Some(token)
    })
}

/// An expression for the text with its placeholders replaced. The server rejects a placeholder without an argument.
pub fn bind(sql: &str, arguments: &[Argument<'_>]) -> String {
    let (mut parts, mut text) = (Vec::new(), String::with_capacity(sql.len()));
    for token in tokens(sql) {
        let number = token.strip_prefix('$').and_then(|digits| digits.parse::<usize>().ok());
        match number.and_then(|number| arguments.get(number.checked_sub(1)?)) {
            Some(Argument::Literal(value)) => text.push_str(&literal(*value)),
            Some(Argument::Parameter(number)) => {
                parts.push(quote::literal(&std::mem::take(&mut text)));
                parts.push(format!("pg_catalog.quote_literal(${number}::pg_catalog.text)"));
            }
            Some(Argument::Expression(expression)) => {
                parts.push(quote::literal(&std::mem::take(&mut text)));
                parts.push((*expression).to_owned());
            }
            None => text.push_str(token),
        }
    }
    let last = quote::literal(&text);
    if parts.is_empty() {
        return last;
    }
    format!("pg_catalog.array_to_string(array[{}, {last}], '')", parts.join(", "))
}

/// Whether the statement casts to a type outside `pg_catalog`; the names of all such types are qualified.
fn casts_to_user_type(sql: &str) -> bool {
    let tokens: Vec<_> = tokens(sql).collect();
    tokens.split(|token| *token == "::").skip(1).any(|name| match name {
        ["pg_catalog", ..] => false,
        [_, next, ..] => *next == "." || next.starts_with('"'),
        _ => false,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_placeholders_are_replaced() {
        let sql = "-- it's $1\nselect $1, '$1''$2', \"$2\", a$1, $2::text, $3";
        assert_eq!(
            bind(sql, &[Some("it's $2"), None].map(Argument::Literal)),
            quote::literal("-- it's $1\nselect 'it''s $2', '$1''$2', \"$2\", a$1, null::text, $3")
        );
    }

    #[test]
    fn casts_to_user_types_are_detected() {
        assert!(casts_to_user_type("select $1::text::public.mood"));
        assert!(casts_to_user_type("select $1::\"a\"\"b\".mood"));
        assert!(!casts_to_user_type(
            "select $1::\"char\", '::a.b'::pg_catalog.regclass, t.a::text"
        ));
    }

    #[test]
    fn array_elements_are_escaped() {
        assert_eq!(array([Some("a\"\\"), None, Some("NULL")]), r#"{"a\"\\",NULL,"NULL"}"#);
    }
}
