//! A node's state: objects, rows, sequences and roles, each by its name.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, bail};

use crate::client::{Server, words};

/// Statements that each return the digest of one table.
const TABLES: &str = include_str!("tables.sql");
/// The declared parameters of the sequences.
const SEQUENCES: &str = include_str!("sequences.sql");
/// The users' roles.
const ROLES: &str = include_str!("roles.sql");

/// The kind of item that is compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// An object, as `pg_dump` would re-create it.
    Object,
    /// The rows of a table or materialized view.
    Rows,
    /// The declared parameters of a sequence.
    Sequence,
    /// A role with its privileges, memberships and settings.
    Role,
}

impl Kind {
    /// All kinds.
    pub const ALL: [Self; 4] = [Self::Object, Self::Rows, Self::Sequence, Self::Role];
}

impl fmt::Display for Kind {
    fn fmt(&self, text: &mut fmt::Formatter<'_>) -> fmt::Result {
        text.write_str(match self {
            Self::Object => "objects",
            Self::Rows => "tables' rows",
            Self::Sequence => "sequences",
            Self::Role => "roles",
        })
    }
}

/// All that a node holds.
pub(super) type State = BTreeMap<(Kind, String), String>;

/// Reads the state of a node; `server` must log in as a superuser.
pub(super) async fn take(programs: &Path, server: &Server) -> Result<State> {
    let mut state = State::new();
    for (name, text) in objects(&dump(programs, server)?) {
        state.insert((Kind::Object, name), text);
    }
    let session = server.try_session().await?;
    for table in session.rows(TABLES).await.context("list the tables")? {
        let (name, rows) = match session.rows(&table).await {
            Ok(told) => told.concat().split_once('|').map(|(a, b)| (a.to_owned(), b.to_owned())),
            // The table's name appears in the statement.
            Err(error) => Some((table, words(&error))),
        }
        .context("a digest without a name")?;
        state.insert((Kind::Rows, name), rows);
    }
    for (kind, sql) in [(Kind::Sequence, SEQUENCES), (Kind::Role, ROLES)] {
        for told in session.rows(sql).await.with_context(|| format!("list the {kind}"))? {
            let (name, text) = told.split_once('|').context("a name and what it has")?;
            state.insert((kind, name.to_owned()), text.to_owned());
        }
    }
    Ok(state)
}

fn dump(programs: &Path, server: &Server) -> Result<String> {
    let output = Command::new(programs.join("pg_dump"))
        .args(["--schema-only", "--exclude-schema=synapsedb", "--dbname", &server.url()])
        .output()
        .context("run pg_dump")?;
    if !output.status.success() {
        bail!("pg_dump of {}: {}", server.name, String::from_utf8_lossy(&output.stderr).trim());
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// The objects of a dump, by type and name.
fn objects(dump: &str) -> BTreeMap<String, String> {
    let mut objects: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    let mut current = None;
    for line in dump.lines() {
        if let Some(name) = heading(line) {
            objects.entry(name.clone()).or_default();
            current = Some(name);
            continue;
        }
        // A psql command such as \unrestrict has a different key in every dump.
        let is_told = !line.is_empty() && !line.starts_with("--") && !line.starts_with('\\');
        if let Some(name) = current.as_ref().filter(|_| is_told) {
            objects.entry(name.clone()).or_default().push(line);
        }
    }
    let text = |(name, mut lines): (String, Vec<&str>)| {
        // Grants appear in no particular order.
        if name.starts_with("ACL ") || name.starts_with("DEFAULT ACL ") {
            lines.sort_unstable();
        }
        (name, lines.join("\n"))
    };
    objects.into_iter().filter(|(name, _)| !name.starts_with("EVENT TRIGGER ")).map(text).collect()
}

/// Extracts the type and name, such as `TABLE public.t`, from the line with which pg_dump introduces an object.
fn heading(line: &str) -> Option<String> {
    let (name, rest) = line.strip_prefix("-- Name: ")?.split_once("; Type: ")?;
    let (kind, rest) = rest.split_once("; Schema: ")?;
    let (schema, _) = rest.split_once("; Owner:")?;
    Some(format!("{kind} {schema}.{name}"))
}

/// The differences between nodes, by kind, with each node's value.
pub(super) fn differences(states: &[(String, State)]) -> BTreeMap<Kind, Vec<String>> {
    let names: BTreeSet<_> = states.iter().flat_map(|(_, state)| state.keys()).collect();
    let mut differing: BTreeMap<Kind, Vec<String>> = BTreeMap::new();
    for key in names {
        let first = states.first().and_then(|(_, state)| state.get(key));
        if states.iter().all(|(_, state)| state.get(key) == first) {
            continue;
        }
        let (kind, name) = key;
        let missing = states.iter().filter(|(_, state)| !state.contains_key(key));
        let missing: Vec<_> = missing.map(|(node, _)| node.as_str()).collect();
        let how = match (missing.is_empty(), kind) {
            (false, _) => format!("not on {}", missing.join(" and ")),
            (true, Kind::Object) => "defined otherwise".to_owned(),
            (true, _) => {
                let told = states.iter().map(|(node, state)| format!("{node}: {}", state[key]));
                told.collect::<Vec<_>>().join("; ")
            }
        };
        differing.entry(*kind).or_default().push(format!("{name}: {how}"));
    }
    differing
}

#[cfg(test)]
mod tests {
    use super::*;

    const DUMP: &str = "--\n-- Name: s; Type: SEQUENCE; Schema: public; Owner: o\n--\n\nCREATE SEQUENCE public.s\n    \
                        START WITH 2\n    CACHE 1;\n\
                        -- Name: t; Type: ACL; Schema: public; Owner: o\n\
                        GRANT b;\nGRANT a;\n";

    #[test]
    fn a_dump_is_split_into_objects() {
        let objects = objects(DUMP);
        assert_eq!(
            objects["SEQUENCE public.s"],
            "CREATE SEQUENCE public.s\n    START WITH 2\n    CACHE 1;"
        );
        assert_eq!(objects["ACL public.t"], "GRANT a;\nGRANT b;");
    }

    #[test]
    fn missing_and_different_objects_are_reported() {
        let state = |entries: &[(Kind, &str, &str)]| -> State {
            let entry = |(kind, name, text): &(Kind, &str, &str)| {
                ((*kind, (*name).to_owned()), (*text).to_owned())
            };
            entries.iter().map(entry).collect()
        };
        let one = state(&[(Kind::Rows, "t", "1 rows"), (Kind::Object, "TABLE t", "x")]);
        let two = state(&[(Kind::Rows, "t", "2 rows")]);
        let found = differences(&[("node 1".to_owned(), one.clone()), ("node 2".to_owned(), two)]);
        assert_eq!(found[&Kind::Rows], ["t: node 1: 1 rows; node 2: 2 rows"]);
        assert_eq!(found[&Kind::Object], ["TABLE t: not on node 2"]);
        assert!(
            differences(&[("node 1".to_owned(), one.clone()), ("node 2".to_owned(), one)])
                .is_empty()
        );
    }
}
