//! Finds the tests that a change can affect, so that they run first, and the cargo commands that run all tests.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, bail};

/// The directory of the cluster tests, with one module per component or guarantee.
const CLUSTER_TESTS: &str = "crates/node/tests/it";
/// How many cluster tests are started; the fixture limits how many of them run, according to the machine's capacity.
const THREADS: &str = "--test-threads=32";

/// The files below `root` that differ from where this branch left `main`, or from the last commit on it.
///
/// # Errors
/// When this is not a git work tree.
pub fn changed(root: &Path) -> Result<Vec<String>> {
    let git = |arguments: &[&str]| -> Result<Vec<String>> {
        let output =
            Command::new("git").args(arguments).current_dir(root).output().context("run git")?;
        if !output.status.success() {
            bail!("git: {}", String::from_utf8_lossy(&output.stderr).trim());
        }
        Ok(String::from_utf8_lossy(&output.stdout).lines().map(str::to_owned).collect())
    };
    // A clone of one branch has no main.
    let base = git(&["merge-base", "HEAD", "main"]).ok().and_then(|lines| lines.first().cloned());
    let mut files = git(&["diff", "--name-only", base.as_deref().unwrap_or("HEAD")])?;
    files.extend(git(&["ls-files", "--others", "--exclude-standard"])?);
    Ok(files)
}

/// The affected tests, by module.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Reached {
    /// Modules of the sources: tests in them, in whatever crate.
    pub sources: BTreeSet<String>,
    /// Modules of the cluster tests.
    pub cluster: BTreeSet<String>,
}

/// The tests that the changed `files` affect: those of their own modules, and the cluster tests that name the modules.
///
/// # Errors
/// When the cluster tests below `root` cannot be read.
pub fn reached(root: &Path, files: &[String]) -> Result<Reached> {
    let mut reached = Reached::default();
    for file in files {
        if let Some(module) = file.strip_prefix(CLUSTER_TESTS).and_then(module) {
            reached.cluster.insert(module);
        } else if let Some((package, inside)) = file.split_once("/src/") {
            // A crate that is one component has cluster tests under its own name.
            let name = package.trim_start_matches("crates/");
            if root.join(CLUSTER_TESTS).join(name).with_extension("rs").is_file() {
                reached.cluster.insert(name.to_owned());
            }
            reached.sources.extend(module(inside));
        }
    }
    for entry in fs::read_dir(root.join(CLUSTER_TESTS)).context("read the cluster tests")? {
        let path = entry?.path();
        let Some(name) = path.file_name().and_then(|name| module(&name.to_string_lossy())) else {
            continue;
        };
        if path.is_file() {
            let text = fs::read_to_string(&path)?;
            if reached.sources.iter().any(|source| *source == name || names(&text, source)) {
                reached.cluster.insert(name);
            }
        }
    }
    Ok(reached)
}

/// The sequence of cargo commands that runs all tests, starting with the affected tests.
pub fn runs(reached: &Reached, nextest: bool) -> Vec<Vec<String>> {
    let mut runs = Vec::new();
    if !reached.sources.is_empty() {
        runs.extend(source_runs(&reached.sources, true, nextest));
    }
    if !reached.cluster.is_empty() {
        runs.push(cluster_run(&reached.cluster, true));
    }
    runs.extend(source_runs(&reached.sources, false, nextest));
    runs.push(cluster_run(&reached.cluster, false));
    runs
}

fn source_runs(modules: &BTreeSet<String>, these: bool, nextest: bool) -> Vec<Vec<String>> {
    if nextest {
        let names: Vec<_> = modules.iter().map(String::as_str).collect();
        let filter = match (names.is_empty(), these) {
            (true, _) => "not binary(=it)".to_owned(),
            (false, true) => format!("not binary(=it) & test(/(^|::)({})::/)", names.join("|")),
            (false, false) => {
                format!("not binary(=it) & not test(/(^|::)({})::/)", names.join("|"))
            }
        };
        let run = ["nextest", "run", "--workspace", "--no-tests=pass", "-E", &filter];
        return vec![run.map(str::to_owned).to_vec()];
    }
    let chosen = chosen(modules, these);
    [&["--workspace", "--exclude", "synapsedb"][..], &["--package", "synapsedb", "--lib", "--bins"]]
        .map(|packages| {
            let run = [&["test"], packages, &["--"]].concat();
            run.into_iter().map(str::to_owned).chain(chosen.iter().cloned()).collect()
        })
        .to_vec()
}

fn cluster_run(modules: &BTreeSet<String>, these: bool) -> Vec<String> {
    let run = ["test", "--package", "synapsedb", "--test", "it", "--", THREADS];
    run.map(str::to_owned).into_iter().chain(chosen(modules, these)).collect()
}

/// The arguments that make Rust's test runner select the tests of `modules`, or all other tests.
fn chosen(modules: &BTreeSet<String>, these: bool) -> Vec<String> {
    let names = modules.iter().map(|module| format!("{module}::"));
    if these {
        names.collect()
    } else {
        names.flat_map(|name| ["--skip".to_owned(), name]).collect()
    }
}

/// The outermost module of a file: its first directory, or its own name without the extension. A crate's root has none.
fn module(path: &str) -> Option<String> {
    let first = path.trim_start_matches('/').split('/').next()?;
    let name = first.split('.').next()?;
    (!["", "lib", "main", "mod"].contains(&name)).then(|| name.to_owned())
}

/// Whether a text has the word `name`.
fn names(text: &str, name: &str) -> bool {
    let part = |c: char| c.is_alphanumeric() || c == '_';
    text.match_indices(name)
        .any(|(at, _)| !text[..at].ends_with(part) && !text[at + name.len()..].starts_with(part))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(names: &[&str]) -> BTreeSet<String> {
        names.iter().map(|name| (*name).to_owned()).collect()
    }

    #[test]
    fn a_changed_file_selects_its_module_and_the_cluster_tests_that_name_the_module() -> Result<()>
    {
        let root = tempfile::tempdir()?;
        let tests = root.path().join(CLUSTER_TESTS);
        fs::create_dir_all(tests.join("outcome"))?;
        fs::write(tests.join("spools.rs"), "node.configure(\"spool.max\", 1)")?;
        fs::write(tests.join("spool.rs"), "")?;
        fs::write(tests.join("other.rs"), "a_spool spooler")?;
        fs::write(tests.join("main.rs"), "spool")?;
        let files =
            ["crates/node/src/spool/file.rs", "crates/node/tests/it/outcome/load.rs", "README.md"];
        let reached = reached(root.path(), &files.map(str::to_owned))?;
        let expected =
            Reached { sources: set(&["spool"]), cluster: set(&["outcome", "spool", "spools"]) };
        assert_eq!(reached, expected);
        Ok(())
    }

    #[test]
    fn every_test_runs_once() {
        let reached = Reached { sources: set(&["policy", "router"]), cluster: set(&["repl"]) };
        let runs: Vec<_> = runs(&reached, true).iter().map(|run| run.join(" ")).collect();
        let units = "nextest run --workspace --no-tests=pass -E not binary(=it) &";
        let cluster = format!("test --package synapsedb --test it -- {THREADS}");
        assert_eq!(
            runs,
            [
                format!("{units} test(/(^|::)(policy|router)::/)"),
                format!("{cluster} repl::"),
                format!("{units} not test(/(^|::)(policy|router)::/)"),
                format!("{cluster} --skip repl::"),
            ]
        );
    }

    #[test]
    fn no_tests_are_prioritized_without_a_change() {
        let runs = runs(&Reached::default(), false);
        assert_eq!(runs.len(), 3);
        assert!(runs.iter().flatten().all(|argument| argument != "--skip"));
    }
}
