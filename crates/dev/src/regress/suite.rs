//! Fetches and prepares PostgreSQL's regression tests, and runs them on a server.
//!
//! They are PostgreSQL's sources, which are fetched when they are needed and kept in the user's cache; nothing of them
//! is part of this tree.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};

use crate::client::Server;

/// Fetches the sources of a package from the distribution.
const FETCH: &str = include_str!("../../../../scripts/fetch-source.sh");
/// Creates the superuser that runs the tests.
pub(crate) const SUPERUSER: &str = include_str!("superuser.sql");
/// The settings that `pg_regress` gives the database of the tests.
const SETTINGS: &str = include_str!("settings.sql");
/// The superuser and its password.
const USER: &str = "postgres";
/// Libraries of PostgreSQL that the tests load in addition to their own.
const LIBRARIES: [&str; 2] = ["autoinc.so", "refint.so"];
/// Runs each test on another node.
const TURNS: &str = include_str!("turns.sh");
/// Lines of each difference that are printed.
const SHOWN: usize = 6;
/// How often a run reports its progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(30);

/// Which tests run, and where their output goes.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct Chosen {
    /// Only these tests and what they need (`test_setup`), one after the other; all if none is named.
    #[arg(long, value_delimiter = ',')]
    pub tests: Vec<String>,
    /// PostgreSQL's sources; without it they are fetched into the cache.
    #[arg(long)]
    pub source: Option<PathBuf>,
    /// Where to write what the tests have printed that differ, as `NAME.out` in a folder for each side.
    #[arg(long)]
    pub output: Option<PathBuf>,
}

/// What one run printed, by test.
pub(crate) type Printed = BTreeMap<String, String>;

/// A run, with the directory whose libraries the server's functions need while the server runs.
pub(crate) struct Run {
    pub(crate) printed: Printed,
    _work: tempfile::TempDir,
}

/// Gives the database of `admin` the settings that the tests expect.
pub(crate) async fn set_up(admin: &Server) {
    for statement in SETTINGS.lines().filter(|line| line.starts_with("alter")) {
        admin.sql(&statement.replace("regression", &admin.database)).await;
    }
}

/// The folder of the tests in PostgreSQL's sources.
pub(crate) fn source(programs: &Path, root: Option<&Path>) -> Result<PathBuf> {
    let root = match root {
        Some(root) => root.to_owned(),
        None => fetched(programs)?,
    };
    let folder = root.join("src/test/regress");
    if !folder.join("parallel_schedule").is_file() {
        bail!("{} has no regression tests of PostgreSQL", root.display());
    }
    Ok(folder)
}

/// PostgreSQL's sources in the cache, fetched if they are missing.
fn fetched(programs: &Path) -> Result<PathBuf> {
    let major = crate::postgres::major_version(programs)?.to_string();
    let cache = std::env::var_os("XDG_CACHE_HOME").map(PathBuf::from);
    let home = || std::env::var_os("HOME").map(|home| Path::new(&home).join(".cache"));
    let cache = cache.or_else(home).context("neither XDG_CACHE_HOME nor HOME is set")?;
    let folder = cache.join("synapsedb-regress").join(&major);
    if !folder.join("src/test/regress/parallel_schedule").is_file() {
        let mut fetch = Command::new("sh");
        fetch.args(["-c", FETCH, "fetch"]).arg(format!("postgresql-{major}")).arg(&folder);
        output(fetch).context("fetch PostgreSQL's sources; or name them with --source")?;
    }
    Ok(folder)
}

/// Prints the tests whose output differs, with the first lines of each difference, and returns their number. Their
/// complete output is kept in `folder`, as `SIDE/TEST.out`.
pub(crate) fn compare(
    (expected_side, expected): (&str, &Printed),
    (found_side, found): (&str, &Printed),
    folder: Option<&Path>,
) -> Result<usize> {
    let mut different = 0;
    for (test, expected) in expected {
        let found = found.get(test).map_or("", String::as_str);
        if found != expected {
            different += 1;
            println!("{test} differs ({} lines)", lines(expected, found).len());
            for (sign, line) in lines(expected, found).iter().take(SHOWN) {
                println!("    {sign} {line}");
            }
            if let Some(folder) = folder {
                keep(&folder.join(expected_side), test, expected)?;
                keep(&folder.join(found_side), test, found)?;
            }
        }
    }
    Ok(different)
}

fn keep(folder: &Path, test: &str, printed: &str) -> Result<()> {
    fs::create_dir_all(folder).with_context(|| format!("make {}", folder.display()))?;
    fs::write(folder.join(format!("{test}.out")), printed).context("keep what a test has printed")
}

/// The lines that only one side has, as an unordered diff.
fn lines<'a>(expected: &'a str, found: &'a str) -> Vec<(char, &'a str)> {
    let mut counts: BTreeMap<&str, i64> = BTreeMap::new();
    found.lines().for_each(|line| *counts.entry(line).or_default() += 1);
    let mut different = Vec::new();
    for line in expected.lines() {
        let count = counts.entry(line).or_default();
        if *count == 0 {
            different.push(('-', line));
        } else {
            *count -= 1;
        }
    }
    for line in found.lines() {
        let count = counts.entry(line).or_default();
        if *count > 0 {
            different.push(('+', line));
            *count -= 1;
        }
    }
    different
}

/// A folder that the server's user may read and write, with the tests and the libraries that they load.
fn prepare(programs: &Path, source: &Path) -> Result<tempfile::TempDir> {
    let work = tempfile::Builder::new().prefix("synapsedb-regress-").tempdir()?;
    let path = work.path();
    fs::create_dir(path.join("lib"))?;
    fs::create_dir_all(path.join("out/results"))?;
    for name in ["sql", "expected", "data", "parallel_schedule", "input", "output"] {
        if source.join(name).exists() {
            let mut copy = Command::new("cp");
            copy.arg("-r").arg(source.join(name)).arg(path);
            output(copy)?;
        }
    }
    let mut headers = Command::new("pg_config");
    headers.arg("--includedir-server");
    let headers = output(headers)?;
    let mut compile = Command::new("cc");
    compile.args(["-O1", "-w", "-shared", "-fPIC", "-I", headers.trim(), "-o"]);
    compile.arg(path.join("lib/regress.so")).arg(source.join("regress.c"));
    output(compile)?;
    for name in LIBRARIES {
        let library = programs.with_file_name("lib").join(name);
        fs::copy(&library, path.join("lib").join(name))
            .with_context(|| format!("copy {}", library.display()))?;
    }
    for folder in ["", "out", "out/results"] {
        fs::set_permissions(path.join(folder), fs::Permissions::from_mode(0o777))?;
    }
    Ok(work)
}

/// Runs the named tests, or all, on a server, and returns the output of each.
pub(crate) async fn run(
    programs: &Path,
    source: &Path,
    server: &Server,
    tests: &[String],
) -> Result<Run> {
    run_in_turn(programs, source, std::slice::from_ref(server), tests).await
}

/// Runs the named tests, or all, each on another one of these servers, which must be nodes of one cluster.
pub(crate) async fn run_in_turn(
    programs: &Path,
    source: &Path,
    servers: &[Server],
    tests: &[String],
) -> Result<Run> {
    let server = servers.first().context("a server to run the tests on")?;
    let work = prepare(programs, source)?;
    if servers.len() > 1 {
        let ports: Vec<_> = servers.iter().map(|server| server.port.to_string()).collect();
        for (name, text) in [("ports", ports.join("\n")), ("turn", "0".to_owned())] {
            fs::write(work.path().join(name), text)?;
        }
        let script = work.path().join("turns.sh");
        fs::write(&script, TURNS)?;
        fs::set_permissions(&script, fs::Permissions::from_mode(0o755))?;
    }
    let (programs, path) = (programs.to_owned(), work.path().to_owned());
    let (name, results) = (&server.name, work.path().join("out/results"));
    let (server, tests) = (server.clone(), tests.to_vec());
    let mut running =
        tokio::task::spawn_blocking(move || regress(&programs, &path, &server, &tests));
    loop {
        if let Ok(result) = tokio::time::timeout(PROGRESS_INTERVAL, &mut running).await {
            result??;
            return Ok(Run { printed: printed(&results)?, _work: work });
        }
        let is_output =
            |entry: &fs::DirEntry| entry.path().extension().is_some_and(|it| it == "out");
        let started = fs::read_dir(&results)?.flatten().filter(is_output).count();
        eprintln!("{name}: {started} tests have started; their output is in {}", results.display());
    }
}

/// The path of `pg_regress`.
pub(crate) fn runner(programs: &Path) -> Result<PathBuf> {
    let program = programs.with_file_name("lib").join("pgxs/src/test/regress/pg_regress");
    if !program.is_file() {
        bail!("{} is not there: install postgresql-server-dev", program.display());
    }
    Ok(program)
}

/// Runs `pg_regress`. Failures against its own expected files are irrelevant here.
fn regress(programs: &Path, work: &Path, server: &Server, tests: &[String]) -> Result<()> {
    let program = runner(programs)?;
    let mut command = Command::new(&program);
    command
        .arg("--use-existing")
        .arg(format!("--inputdir={}", work.display()))
        .arg(format!("--outputdir={}", work.join("out").display()))
        .arg(format!("--dlpath={}", work.join("lib").display()))
        .arg(format!("--bindir={}", programs.display()))
        .args(["--host=127.0.0.1", &format!("--port={}", server.port)])
        .args([&format!("--user={USER}"), &format!("--dbname={}", server.database)])
        .env("PGPASSWORD", USER)
        .env("PGSSLMODE", "disable")
        .current_dir(work)
        .stdin(Stdio::null());
    let turns = work.join("turns.sh");
    if turns.is_file() {
        command.arg(format!("--launcher={}", turns.display())).env("TURNS_DIR", work);
    }
    if tests.is_empty() {
        command.arg(format!("--schedule={}", work.join("parallel_schedule").display()));
    } else {
        command.arg("test_setup").args(tests);
    }
    let run = command.output().with_context(|| format!("run {}", program.display()))?;
    // From PostgreSQL 16 on, the summary of failures goes to the other output stream.
    let said = [run.stdout, run.stderr].concat();
    let said = String::from_utf8_lossy(&said);
    let summary =
        said.lines().find(|line| line.contains(" tests failed") || line.contains(" tests passed"));
    match summary {
        Some(summary) => eprintln!("{}: {}", server.name, summary.trim_matches(['#', ' '])),
        None => bail!("pg_regress: {said}"),
    }
    Ok(())
}

fn printed(folder: &Path) -> Result<Printed> {
    let mut printed = Printed::new();
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "out") {
            let name = path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
            printed.insert(name, String::from_utf8_lossy(&fs::read(&path)?).into_owned());
        }
    }
    if printed.is_empty() {
        bail!("no test has printed anything into {}", folder.display());
    }
    Ok(printed)
}

fn output(mut command: Command) -> Result<String> {
    let output = command.output().with_context(|| format!("run {command:?}"))?;
    if !output.status.success() {
        bail!("{command:?}: {}", String::from_utf8_lossy(&output.stderr).trim());
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_present_on_only_one_side_are_listed() {
        assert!(lines("a\nb\n", "a\nb\n").is_empty());
        assert_eq!(lines("a\nb\nb\n", "b\nc\n"), [('-', "a"), ('-', "b"), ('+', "c")]);
    }
}
