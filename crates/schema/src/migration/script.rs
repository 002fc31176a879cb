//! Validates a migration file, computes its checksums and divides it into transactions.

use std::collections::BTreeSet;
use std::ops::Range;

use anyhow::{Result, anyhow, bail, ensure};
use ring::digest::{Context, SHA256, digest};
use synapsedb_pg::sql::script::{self, Kind, ScriptStatement};

use super::submission::File;

/// The comments with which goose, dbmate and sql-migrate begin a migration and the part that undoes it. Options can
/// follow.
const MARKERS: [(&str, &str); 3] = [
    ("+goose up", "+goose down"),
    ("migrate:up", "migrate:down"),
    ("+migrate up", "+migrate down"),
];
/// The complete comments with which tern, Play and MyBatis begin the part that undoes a migration, without dashes.
const DOWN_COMMENTS: [&str; 3] = ["create above / drop below", "!downs", "//@undo"];
const NAME_BYTES_MAX: usize = 255;

/// A parsed migration file.
pub(super) struct Script {
    pub(super) name: String,
    /// SHA-256 of the text, independent of the style of its line endings.
    pub(super) checksum: String,
    pub(super) statements: Vec<ScriptStatement>,
    /// For each statement, whether it is between a `BEGIN` and a `COMMIT` of the file.
    is_in_block: Vec<bool>,
    /// For each number of statements, the checksum of that many.
    prefix_checksums: Vec<String>,
    /// The number of statements up to the last one that can change something.
    work_end: usize,
}

/// Statements that run together.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Part {
    pub(super) range: Range<usize>,
    pub(super) mode: Mode,
    /// The number of statements that are applied afterwards. Trailing settings count as applied without running.
    pub(super) applied: usize,
}

/// How a [`Part`] runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mode {
    /// In one transaction, together with its row in the history.
    Transaction,
    /// As a single statement outside a transaction block.
    Standalone,
    /// The part only changes settings, and is not recorded.
    Settings,
}

/// Parses files on a thread that may block.
pub(super) async fn parse_all(files: Vec<File>) -> Result<Vec<Script>> {
    let parse = move || {
        let mut names = BTreeSet::new();
        for File { name, .. } in &files {
            let is_valid =
                (1..=NAME_BYTES_MAX).contains(&name.len()) && !name.contains(char::is_control);
            ensure!(is_valid, "invalid migration name {name:?}");
            ensure!(
                !File::is_undo(name),
                "cannot apply {name}: it undoes a migration, which the history would still list as applied; put its \
                 statements into a new migration"
            );
            ensure!(names.insert(name), "more than one migration is named \"{name}\"");
        }
        ensure!(!files.is_empty(), "no migration files were submitted");
        files.iter().map(Script::parse).collect()
    };
    tokio::task::spawn_blocking(parse).await?
}

impl Script {
    pub(super) fn parse(File { name, sql }: &File) -> Result<Self> {
        let sql = sql.trim_start_matches('\u{feff}');
        let mut statements =
            script::read(&up_sections(sql)).map_err(|error| anyhow!("{name}, {error}"))?;
        // The file has been decoded, and is sent in UTF-8.
        statements
            .retain(|one| !matches!(&one.kind, Kind::Setting(name) if name == "client_encoding"));
        let is_in_block = blocks(&statements).map_err(|error| anyhow!("{name}, {error}"))?;
        let mut running = Context::new(&SHA256);
        let mut prefix_checksums = vec![hex::encode(running.clone().finish())];
        for statement in &statements {
            for text in [Some(&statement.text), statement.copy_data.as_ref()].into_iter().flatten()
            {
                running.update(normalized(text).as_bytes());
                running.update(&[0]);
            }
            prefix_checksums.push(hex::encode(running.clone().finish()));
        }
        Ok(Self {
            name: name.clone(),
            checksum: hex::encode(digest(&SHA256, normalized(sql).as_bytes())),
            work_end: statements.iter().rposition(does_work).map_or(0, |last| last + 1),
            statements,
            is_in_block,
            prefix_checksums,
        })
    }

    /// The checksum of the first `count` statements; `None` if there are fewer.
    pub(super) fn prefix_checksum(&self, count: usize) -> Option<&str> {
        self.prefix_checksums.get(count).map(String::as_str)
    }

    /// Whether the statement is outside the file's own transaction blocks, and may therefore run standalone.
    pub(super) fn can_stand_alone(&self, index: usize) -> bool {
        self.is_in_block.get(index) == Some(&false)
    }

    /// The parts that remain after `start` statements; at least one, which completes the file. `standalone` lists the
    /// statements that the server has refused to run in a transaction block.
    pub(super) fn parts(&self, mut start: usize, standalone: &BTreeSet<usize>) -> Vec<Part> {
        let stands_alone =
            |index: usize| standalone.contains(&index) || is_standalone(&self.statements[index]);
        let (count, mut parts) = (self.statements.len(), Vec::new());
        loop {
            let (mut end, mut mode) = (start, Mode::Transaction);
            if start < count && stands_alone(start) {
                (end, mode) = (start + 1, Mode::Standalone);
            }
            while mode == Mode::Transaction && end < count && !stands_alone(end) {
                if end > start && self.statements[end].kind == Kind::Begin {
                    break;
                }
                end += 1;
                if self.must_commit_after(end - 1) {
                    break;
                }
            }
            if end >= self.work_end {
                parts.push(Part { range: start..end, mode, applied: count });
                return parts;
            }
            if !self.statements[start..end].iter().any(does_work) {
                mode = Mode::Settings;
            }
            parts.push(Part { range: start..end, mode, applied: end });
            start = end;
        }
    }

    fn must_commit_after(&self, index: usize) -> bool {
        match &self.statements[index].kind {
            Kind::Commit { .. } => true,
            Kind::NewEnumValue(label) if !self.is_in_block[index] => {
                let literal = format!("'{}'", label.replace('\'', "''"));
                self.statements[index + 1..].iter().any(|later| {
                    let is_copied =
                        later.copy_data.as_ref().is_some_and(|data| data.contains(label));
                    let arrays = later.text.split('\'').filter(|text| text.starts_with('{'));
                    let is_element = arrays
                        .flat_map(|text| text.split(['{', ',', '}']))
                        .any(|text| text.trim_matches([' ', '"']) == label);
                    !matches!(later.kind, Kind::NewEnumValue(_))
                        && (is_copied || is_element || later.text.contains(&literal))
                })
            }
            _ => false,
        }
    }
}

/// Whether a statement marks a boundary of a transaction.
pub(super) fn is_boundary(statement: &ScriptStatement) -> bool {
    matches!(statement.kind, Kind::Begin | Kind::Commit { .. })
}

/// Whether a statement only changes a setting of the session.
pub(super) fn is_setting(statement: &ScriptStatement) -> bool {
    matches!(statement.kind, Kind::Setting(_))
}

/// Whether a statement is a maintenance command, which replication does not carry.
pub(super) fn is_maintenance(statement: &ScriptStatement) -> bool {
    matches!(statement.tag, "VACUUM" | "ANALYZE" | "CLUSTER" | "REINDEX")
}

fn does_work(statement: &ScriptStatement) -> bool {
    !is_boundary(statement) && !is_setting(statement)
}

fn is_standalone(statement: &ScriptStatement) -> bool {
    matches!(statement.kind, Kind::NonTransactional | Kind::ConcurrentIndex { .. })
}

fn normalized(text: &str) -> String {
    text.replace("\r\n", "\n").trim_end().to_owned()
}

/// Empties the lines that undo the migration.
fn up_sections(sql: &str) -> String {
    let (mut text, mut is_down, mut has_heading) = (String::new(), false, false);
    for line in sql.split_inclusive('\n') {
        let comment = line.strip_prefix("--").unwrap_or_default().to_ascii_lowercase();
        let comment = comment.trim();
        // The headings of node-pg-migrate count only as a pair, because either could be an ordinary comment.
        has_heading |= comment == "up migration";
        is_down |= MARKERS.iter().any(|(_, down)| comment.starts_with(down))
            || DOWN_COMMENTS.contains(&comment.trim_matches(['-', '#', ' ']))
            || has_heading && comment == "down migration";
        is_down &= !MARKERS.iter().any(|(up, _)| comment.starts_with(up));
        text.push_str(if is_down { "\n" } else { line });
    }
    text
}

/// Finds the file's own transaction blocks, and refuses the statements that a migration cannot contain.
fn blocks(statements: &[ScriptStatement]) -> Result<Vec<bool>> {
    let (mut begin, mut is_in_block) = (None, Vec::new());
    for statement @ ScriptStatement { line, tag, .. } in statements {
        match (&statement.kind, begin) {
            (Kind::Begin, None) => begin = Some(*line),
            (Kind::Begin, Some(first)) => {
                bail!("line {line}: the transaction that begins on line {first} is still open")
            }
            (Kind::Commit { chain: false }, _) => begin = None,
            (Kind::OtherTransactionEnd, _) => {
                bail!("line {line}: a migration cannot contain {tag}")
            }
            (Kind::ServerWide, _) => {
                bail!("line {line}: a migration cannot contain {tag}; run the statement with psql")
            }
            (Kind::Setting(name), _) if name == "session_replication_role" => {
                bail!("line {line}: a migration cannot set {name}, which disables DDL replication")
            }
            (_, Some(first)) if is_standalone(statement) => bail!(
                "line {line}: this {tag} cannot run inside the transaction block that begins on line {first}"
            ),
            _ => {}
        }
        is_in_block.push(begin.is_some());
    }
    match begin {
        Some(line) => bail!("line {line}: BEGIN has no matching COMMIT"),
        None => Ok(is_in_block),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn parse(sql: &str) -> Result<Script> {
        Script::parse(&File { name: "m.sql".to_owned(), sql: sql.to_owned() })
    }

    #[test]
    fn a_file_is_one_transaction_where_possible() {
        let enumeration = "alter type e add value 'x'; alter type e add value 'y' after 'x'";
        for (sql, start, expected) in [
            ("", 0, "Transaction 0..0 0"),
            ("set a.b = 1; create table t (); drop table t", 0, "Transaction 0..3 3"),
            (
                "set a.b = 1; begin; drop table t; commit; reset all",
                0,
                "Settings 0..1 1, Transaction 1..4 5",
            ),
            (
                "begin; drop table t; commit; drop table u",
                0,
                "Transaction 0..3 3, Transaction 3..4 4",
            ),
            ("drop table t; vacuum; drop table u", 1, "Standalone 1..2 2, Transaction 2..3 3"),
            ("drop index concurrently i", 1, "Transaction 1..1 1"),
            (enumeration, 0, "Transaction 0..2 2"),
            (&format!("{enumeration}; select 'y'::e"), 0, "Transaction 0..2 2, Transaction 2..3 3"),
            (
                &format!("{enumeration}; select '{{a,y}}'::e[]"),
                0,
                "Transaction 0..2 2, Transaction 2..3 3",
            ),
            (
                "-- --- !Ups\ncreate table t ();\n-- --- !Downs\ndrop table t;",
                0,
                "Transaction 0..1 1",
            ),
            (
                "-- +goose Up\ncreate table t ();\n-- +goose Down\ndrop table t;",
                0,
                "Transaction 0..1 1",
            ),
        ] {
            let parts = parse(sql).unwrap().parts(start, &BTreeSet::new());
            let describe =
                |part: &Part| format!("{:?} {:?} {}", part.mode, part.range, part.applied);
            assert_eq!(
                parts.iter().map(describe).collect::<Vec<_>>().join(", "),
                expected,
                "{sql}"
            );
        }
    }

    #[test]
    fn checksums_ignore_the_bom_and_line_endings() {
        let plain = parse("select\n1;\nselect 2;\n").unwrap();
        assert_eq!(parse("\u{feff}select\r\n1;\r\nselect 2;").unwrap().checksum, plain.checksum);
        let edited = parse("-- fixed\nselect\r\n1;\nselect 3;").unwrap();
        assert_ne!(edited.checksum, plain.checksum);
        assert_eq!(edited.prefix_checksum(1), plain.prefix_checksum(1));
        assert_ne!(edited.prefix_checksum(2), plain.prefix_checksum(2));
    }

    #[test]
    fn unsupported_statements_are_refused_with_their_line() {
        for sql in [
            "select 1;\nbegin;\nselect 2",
            "begin;\nrollback",
            "begin;\ncreate index concurrently on t (a);\ncommit",
            "\nalter system set work_mem = '1GB'",
            "\nset session_replication_role = replica",
        ] {
            let error = parse(sql).err().unwrap().to_string();
            assert!(error.starts_with("m.sql, line 2: "), "{sql}: {error}");
        }
    }
}
