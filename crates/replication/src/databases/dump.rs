//! Reads the definitions of a database with `pg_dump`.

use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use synapsedb_cluster::postgres;
use synapsedb_pg::sql::script::{self, ScriptStatement};
use tokio::time::timeout;

use crate::lifecycle::catalog::ServerDatabase;

/// The time limit of a dump. Writers wait during a dump, and one of them could hold a lock that the dump needs.
const DUMP_TIMEOUT: Duration = Duration::from_secs(600);

/// The OIDs of a system catalog and of a row in it.
pub(super) type ObjectAddress = (u32, u32);

/// The statements that precede and follow the rows.
pub(super) type Definitions = [Vec<Definition>; 2];

/// A statement of `pg_dump`, and the object that it defines.
#[derive(Clone, Debug)]
pub(super) struct Definition {
    pub(super) statement: ScriptStatement,
    pub(super) object: Option<ObjectAddress>,
}

pub(super) async fn dump(
    binaries: &postgres::Binaries,
    database: &ServerDatabase,
    sections: &[&str],
) -> Result<Vec<Definition>> {
    let mut command = database.config.command(&binaries.program("pg_dump"));
    // Only the verbose output has the addresses of the objects.
    command.args(["--encoding=UTF8", "--use-set-session-authorization", "--verbose"]);
    command.args(["--no-subscriptions", "--no-blobs"]).args(sections);
    let output = timeout(DUMP_TIMEOUT, command.output())
        .await
        .context("pg_dump timed out")?
        .context("could not run pg_dump")?;
    ensure!(output.status.success(), "{}", error_of(&String::from_utf8_lossy(&output.stderr)));
    let text = String::from_utf8(output.stdout)?;
    tokio::task::spawn_blocking(move || parse(&text)).await?
}

/// The error in the output of `pg_dump`, without the preceding progress messages.
fn error_of(messages: &str) -> &str {
    messages[messages.find("pg_dump: error: ").unwrap_or(0)..].trim()
}

fn parse(mut text: &str) -> Result<Vec<Definition>> {
    let statements = script::read(text)
        .map_err(|error| anyhow!("could not parse the output of pg_dump: {}", error.message))?;
    let mut object = None;
    let definitions = statements.into_iter().map(|statement| {
        let (comments, rest) = text.split_once(&statement.text).unwrap_or(("", text));
        object = comments.lines().rev().find_map(object_of).or(object);
        text = rest;
        Definition { statement, object }
    });
    Ok(definitions.collect())
}

/// Reads a comment such as `-- TOC entry 215 (class 1259 OID 16400)`.
fn object_of(line: &str) -> Option<ObjectAddress> {
    let (_, address) = line.strip_prefix("-- TOC entry ")?.split_once(" (class ")?;
    let (catalog, object) = address.strip_suffix(')')?.split_once(" OID ")?;
    Some((catalog.parse().ok()?, object.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn statements_belong_to_the_entry_before_them() -> Result<()> {
        let dump = "SET row_security = off;\n\
            -- TOC entry 7 (class 1255 OID 20)\n\
            COMMENT ON FUNCTION f() IS '\n-- TOC entry 8 (class 1 OID 2)\n';\n\
            ALTER FUNCTION f() COST 1;\n\
            -- TOC entry 9 (class 0 OID 0)\n-- TOC entry 10 (class 1259 OID 30)\n--\n\
            CREATE TABLE t ();\n";
        let objects: Vec<_> = parse(dump)?.iter().map(|definition| definition.object).collect();
        assert_eq!(objects, [None, Some((1255, 20)), Some((1255, 20)), Some((1259, 30))]);
        Ok(())
    }
}
