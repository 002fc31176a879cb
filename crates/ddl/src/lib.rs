//! The DDL messages of the stream, which specify the statement that a peer must run and the role to run it as.

pub mod installed;

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, anyhow};
use serde::{Deserialize, Serialize};
use synapsedb_pg::sql::{self, SqlError, Statement, StatementPosition};

/// The prefix of the messages that carry DDL in the spool.
pub const PREFIX: &str = "synapsedb.ddl";

/// The size above which a query string is parsed on a blocking thread, because delayed heartbeats cause a failover.
const LONG_BYTES: usize = 10_000;

/// A DDL payload as a message of the spool: a transactional logical message of pgoutput, as if it had been emitted.
pub fn message(payload: &[u8]) -> Vec<u8> {
    synapsedb_pg::pgoutput::logical_message(PREFIX, payload)
}

/// The statement that a peer must repeat, and the role to run it as.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ddl {
    /// The command tag, such as `CREATE TABLE`.
    pub tag: String,
    /// The statement, or equivalent statements. In the older format without `settings`, the client's query string.
    pub query: String,
    /// The statement's position among those with this tag in `query`, counted from 1; used only without `settings`.
    pub ordinal: usize,
    /// Whether `query` is exactly the statement.
    pub whole: bool,
    /// Schema and name of the table that the statement creates after its rows are already in the stream.
    pub creates: Option<(String, String)>,
    /// The tables that the statement creates and fills, whose rows precede it in the stream. Only earlier releases
    /// send them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub fills: Vec<(String, String)>,
    /// The role that ran the statement.
    pub role: String,
    /// The statement's `search_path`.
    pub search_path: String,
    /// The settings that affect the statement's meaning.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub settings: Option<BTreeMap<String, String>>,
    /// Further settings of the user's session. Earlier releases ignore them, which is necessary because those releases
    /// would apply them as a superuser.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub session: BTreeMap<String, String>,
    /// The index of a statement that ran with `CONCURRENTLY`, for `synapsedb.run_concurrent_ddl()`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub concurrent: Option<serde_json::Value>,
    /// Set if the statement begins or ends the initial copy of an additional database.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copy_boundary: Option<CopyBoundary>,
}

/// Delimits the initial copy of a database. A node that has cloned the database skips everything in between.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CopyBoundary {
    /// The first statement.
    Begin,
    /// The last statement.
    End,
}

impl Ddl {
    /// Reads the content of a `synapsedb.ddl` message.
    ///
    /// # Errors
    /// The content is not the JSON that this version writes.
    pub fn parse(content: &[u8]) -> Result<Self> {
        serde_json::from_slice(content)
            .context("could not parse a DDL message in the replication stream")
    }

    /// The SQL that a peer runs; `None` if it concerns only temporary objects.
    ///
    /// # Errors
    /// The statement cannot be found in the client's query string.
    pub fn statement(&self) -> Result<Option<String>> {
        if self.settings.is_some() {
            return Ok(Some(self.query.clone()));
        }
        let place = if self.whole {
            StatementPosition::Statement(1)
        } else {
            StatementPosition::Fired(self.ordinal)
        };
        ParsedQuery::of(&self.query, None).find(&self.tag, place)
    }

    /// Whether this statement creates a table whose rows precede it in the stream.
    pub fn makes(&self, table: &(String, String)) -> bool {
        self.creates.as_ref() == Some(table) || self.fills.contains(table)
    }
}

/// A row of `synapsedb.ddl`, as `synapsedb.publish_ddl()` writes it.
#[derive(Debug, Deserialize)]
struct CapturedDdl {
    /// The client's query string, or the statement itself if `whole`; absent if an earlier row of the transaction has
    /// it.
    query: Option<String>,
    /// The number of that row.
    query_of: Option<i64>,
    /// The position of the statement in the query string, from 1, if known.
    number: Option<usize>,
    /// The names of the session's temporary objects, if the statement may refer to any.
    #[serde(default)]
    temporary: Vec<String>,
    /// The bound of a new partition, where the statement computes it.
    bound: Option<String>,
    /// The values that existing rows received in new columns with a computed default.
    #[serde(default)]
    computed: BTreeMap<String, Option<String>>,
    /// The values of words such as `today`, which the statement uses as dates or times.
    #[serde(default)]
    clock: BTreeMap<String, String>,
    /// The session user, if the statement may name it.
    login: Option<String>,
    /// The SQL to run after the statement.
    then: Option<String>,
    /// Whether the statement alters an invalid index, which the other nodes may not have.
    #[serde(default)]
    optional: bool,
    #[serde(flatten)]
    rest: serde_json::Map<String, serde_json::Value>,
}

/// The query strings that contain the open transaction's statements.
#[derive(Debug, Default)]
pub struct SentTexts {
    by_row: BTreeMap<i64, String>,
    /// A migration sends hundreds of statements in one query string, which is searched for each of them.
    last: Option<ParsedQuery>,
}

impl SentTexts {
    /// Resets the state for a new transaction.
    pub fn clear(&mut self) {
        *self = Self::default();
    }

    /// The payload for a row of `synapsedb.ddl`; `None` if the row does not concern the peers.
    ///
    /// # Errors
    /// The payload is not the JSON that this version writes.
    pub fn tell(&mut self, row: i64, payload: &[u8]) -> Result<Option<Vec<u8>>> {
        let captured: CapturedDdl =
            serde_json::from_slice(payload).context("could not parse a row of synapsedb.ddl")?;
        if !captured.rest.contains_key("settings") {
            // Written before the server was updated.
            return Ok(Some(payload.to_vec()));
        }
        let CapturedDdl { query, query_of, number, temporary, bound, then, mut rest, .. } =
            captured;
        let text = match (query, query_of) {
            (Some(text), _) => text,
            (None, Some(earlier)) => {
                self.by_row.get(&earlier).context("the text of a DDL statement is missing")?.clone()
            }
            (None, None) => return Err(anyhow!("a DDL statement has no query text")),
        };
        rest.insert("query".to_owned(), text.clone().into());
        let mut ddl: Ddl =
            serde_json::from_value(rest.into()).context("could not parse a DDL statement")?;
        if !ddl.whole {
            let place =
                number.map_or(StatementPosition::Fired(ddl.ordinal), StatementPosition::Statement);
            self.last.take_if(|last| last.text != text);
            let parse = || ParsedQuery::of(&text, ddl.settings.as_ref());
            match self.last.get_or_insert_with(parse).find(&ddl.tag, place) {
                Ok(Some(found)) => ddl.query = found,
                Ok(None) => return Ok(None),
                // The peers quarantine the statement, and record the reason.
                Err(_) => ddl.settings = None,
            }
            if query_of.is_none() {
                self.by_row.insert(row, text);
            }
        }
        if !temporary.is_empty() {
            let Some(granted) = sql::without_granted(&ddl.query, &temporary) else {
                return Ok(None);
            };
            ddl.query = granted;
        }
        if ddl.settings.is_some() {
            let query = bound.map(|bound| sql::with_bound(&ddl.query, &bound));
            ddl.query = sql::with_defaults(&query.unwrap_or(ddl.query), &captured.computed);
            ddl.query = sql::with_clock_values(&ddl.query, &captured.clock);
            if let Some(login) = captured.login {
                ddl.query = sql::with_session_user(&ddl.query, &ddl.tag, &login);
            }
        }
        if captured.optional && ddl.settings.is_some() {
            ddl.query = sql::ignoring_missing_relation(&ddl.query);
        } else if ddl.tag == "ALTER TABLE" && ddl.settings.is_some() {
            ddl.query = sql::detaching_in_any_state(&ddl.query);
        }
        if ddl.tag == "CREATE TABLE" {
            // The statement has created the table here, so a peer that has one already must compare the two.
            ddl.query = sql::without_if_not_exists(&ddl.query);
        } else if ddl.tag.starts_with("DROP ") {
            // An object that a DROP names may be missing, because it may have been created on one node only.
            ddl.query = sql::dropping_what_exists(&ddl.query);
        }
        if let Some(then) = then {
            // The statement can end with a comment.
            ddl.query = format!("{}\n; {then}", ddl.query);
        }
        if ddl.settings.is_some() {
            (ddl.whole, ddl.ordinal) = (true, 1);
        }
        Ok(Some(serde_json::to_vec(&ddl)?))
    }
}

/// A query string, split into statements.
#[derive(Debug)]
struct ParsedQuery {
    text: String,
    statements: Result<Vec<Statement>, SqlError>,
}

impl ParsedQuery {
    /// Reads the text as the server did, whose version and `settings` were captured with it.
    fn of(text: &str, settings: Option<&BTreeMap<String, String>>) -> Self {
        let setting = |name: &str| Some(settings?.get(name)?.as_str());
        let version = setting("synapsedb.server_version").and_then(|number| number.parse().ok());
        let major = version.unwrap_or(u32::MAX) / 10_000;
        // A query string is parsed before a SET in it takes effect.
        let has_escapes = setting("standard_conforming_strings") == Some("off")
            && !sql::mentions(text, "standard_conforming_strings");
        let split = || {
            let escaped = has_escapes.then(|| sql::with_escape_strings(text));
            sql::split_accepted(&sql::quoting_later_keywords(
                escaped.as_deref().unwrap_or(text),
                major,
            ))
        };
        let statements =
            if text.len() > LONG_BYTES { tokio::task::block_in_place(split) } else { split() };
        Self { text: text.to_owned(), statements }
    }

    /// Finds a statement; `None` if it concerns temporary objects only.
    fn find(&self, tag: &str, place: StatementPosition) -> Result<Option<String>> {
        let text = &self.text;
        let found = match &self.statements {
            Ok(statements) => sql::fired(statements, tag, place),
            // A grammar newer than the parser's: a single statement needs no splitting.
            Err(_) if !text.trim_end_matches([';', ' ', '\n', '\t']).contains(';') => {
                return Ok(Some(text.to_owned()));
            }
            Err(error) => {
                return Err(anyhow!("could not split the client's query into statements: {error}"));
            }
        };
        let statement = found.ok_or_else(|| match place {
            StatementPosition::Fired(number) => {
                anyhow!("could not find {tag} number {number} in the client's query")
            }
            StatementPosition::Statement(number) => {
                anyhow!("could not find statement number {number} in the executed query")
            }
        })?;
        if statement.temporary {
            return Ok(None);
        }
        // Outside of a transaction, the statement could not be applied exactly once.
        Ok(Some(sql::without_concurrently(&statement.text)))
    }
}

/// Whether an error of a repeated statement means that the statement may have been run on this node too.
pub fn already_there(tag: &str, sqlstate: &str) -> bool {
    let dropped = tag.starts_with("DROP ");
    match sqlstate {
        // duplicate table, object, schema, function, column
        "42P07" | "42710" | "42P06" | "42723" | "42701" => !dropped,
        // undefined table, object, function, column, schema
        "42P01" | "42704" | "42883" | "42703" | "3F000" => dropped,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn copy_boundary_reaches_the_peers() {
        let row = br#"{"tag": "ALTER TABLE", "query": "select 1", "ordinal": 1, "whole": true, "role": "agent",
            "search_path": "", "settings": {}, "copy_boundary": "end"}"#;
        let message = SentTexts::default().tell(1, row).unwrap().unwrap();
        assert_eq!(Ddl::parse(&message).unwrap().copy_boundary, Some(CopyBoundary::End));
    }

    fn ddl(tag: &str, query: &str, ordinal: usize) -> Ddl {
        Ddl {
            tag: tag.into(),
            query: query.into(),
            ordinal,
            whole: false,
            creates: None,
            fills: Vec::new(),
            role: "r".into(),
            search_path: "public".into(),
            settings: None,
            session: BTreeMap::new(),
            concurrent: None,
            copy_boundary: None,
        }
    }

    fn row(more: &str) -> Vec<u8> {
        let rest =
            r#""whole":false,"role":"r","search_path":"public","settings":{"TimeZone":"UTC"}"#;
        format!("{{{more},{rest}}}").into_bytes()
    }

    fn told(texts: &mut SentTexts, number: i64, more: &str) -> Option<String> {
        let told = texts.tell(number, &row(more)).unwrap()?;
        Ddl::parse(&told).unwrap().statement().unwrap()
    }

    #[test]
    fn payload_contains_only_the_statement() {
        let mut texts = SentTexts::default();
        let first =
            r#""tag":"CREATE TABLE","ordinal":1,"query":"create table a (); create table b ()""#;
        assert_eq!(told(&mut texts, 7, first).as_deref(), Some("create table a ()"));
        let second = r#""tag":"CREATE TABLE","ordinal":2,"query_of":7"#;
        assert_eq!(told(&mut texts, 8, second).as_deref(), Some("create table b ()"));
        texts.clear();
        assert!(texts.tell(9, &row(second)).is_err());
    }

    #[test]
    fn grants_on_temporary_objects_are_omitted() {
        let mut texts = SentTexts::default();
        let grant =
            r#""tag":"GRANT","ordinal":1,"query":"grant select on a, b to r","temporary":["a"]"#;
        assert_eq!(told(&mut texts, 1, grant).unwrap(), "grant select on  b  to r");
        let grant =
            r#""tag":"GRANT","ordinal":1,"query":"grant select on a to r","temporary":["a"]"#;
        assert_eq!(told(&mut texts, 1, grant), None);
    }

    #[test]
    fn the_nth_statement_of_its_kind_is_found() {
        let query =
            "create table a (i int); insert into a values (1); create table b (x text default ';')";
        let second = ddl("CREATE TABLE", query, 2).statement().unwrap().unwrap();
        assert_eq!(second.trim(), "create table b (x text default ';')");
        assert!(ddl("CREATE VIEW", query, 1).statement().is_err());
    }

    #[test]
    fn message_survives_encoding() {
        let raw = message(b"{}");
        let decoded = synapsedb_pg::pgoutput::decode(&raw).unwrap();
        let synapsedb_pg::pgoutput::Message::LogicalMessage {
            transactional, prefix, content, ..
        } = decoded
        else {
            panic!("{decoded:?}");
        };
        assert_eq!((transactional, prefix, content), (true, PREFIX, &b"{}"[..]));
    }

    #[test]
    fn temporary_tables_are_not_replicated() {
        let temporary = "create temp table a (i int)";
        assert_eq!(ddl("CREATE TABLE", temporary, 1).statement().unwrap(), None);
    }

    #[test]
    fn concurrently_is_dropped() {
        let index = ddl("CREATE INDEX", "create index concurrently on a (i)", 1);
        let statement = index.statement().unwrap().unwrap();
        assert!(!statement.to_lowercase().contains("concurrently"), "{statement}");
    }
}
