//! Runs the commands of the README and the tutorial, and compares their output with the documented output.
//!
//! Every `bash` block is executed, one command at a time. A `text` block that directly follows is the expected output
//! of the block's last command. Replication is asynchronous, so a command is repeated until it has the documented
//! result. Only the cluster directory, the ports and the build step differ from what a reader types.

use std::cell::Cell;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use synapsedb_dev::ports::PortBase;
use synapsedb_dev::reaper::Reaper;

#[test]
fn readme_commands_work() {
    run_page("README.md");
}

#[test]
fn tutorial_commands_work() {
    run_page("docs/tutorial.md");
}

/// A documented command and its documented output, if any.
struct Example {
    command: String,
    output: Option<String>,
}

/// A working directory with `bin/synapsedb`, and a cluster directory and ports that no other test uses.
struct Sandbox {
    reaper: Reaper,
    supervisor: Cell<Option<u32>>,
    directory: tempfile::TempDir,
    ports: PortBase,
}

impl Sandbox {
    fn new() -> Self {
        let ports = PortBase::take(3).unwrap();
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path();
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o755)).unwrap();
        std::fs::create_dir(path.join("bin")).unwrap();
        symlink(crate::binary().path(), path.join("bin/synapsedb")).unwrap();
        let reaper = Reaper::start(&path.join("data")).unwrap();
        Self { reaper, supervisor: Cell::new(None), directory, ports }
    }

    fn data(&self) -> PathBuf {
        self.directory.path().join("data")
    }

    /// Substitutes this cluster's ports, and replaces `./start.sh` with the command that it runs after building.
    fn localize(&self, command: &str) -> String {
        let up = format!("bin/synapsedb up --detach --port-base {}", self.ports.get());
        let command = command
            .replace("./start.sh --quick", &up)
            .replace("./start.sh", &up)
            .replace("localhost:5001", &format!("127.0.0.1:{}", self.ports.read()))
            .replace("localhost:5002", &format!("127.0.0.1:{}", self.ports.write()));
        assert!(!command.contains("localhost"), "no test port is defined for: {command}");
        command
    }

    /// Runs a command in a new shell. Returns its standard output, or a description of the failure.
    fn run(&self, command: &str) -> Result<String, String> {
        let output = Command::new("bash")
            .args(["-c", &self.localize(command)])
            .current_dir(self.directory.path())
            .env("SYNAPSEDB_DATA", self.data())
            .env("PSQLRC", "/dev/null")
            .env("LC_MESSAGES", "C")
            .stdin(Stdio::null())
            .output()
            .unwrap();
        self.track_supervisor();
        let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
        if output.status.success() {
            return Ok(stdout);
        }
        Err(format!("{}\n{stdout}{}", output.status, String::from_utf8_lossy(&output.stderr)))
    }

    /// Ensures that the current supervisor is terminated even if the test process is killed.
    fn track_supervisor(&self) {
        let file = std::fs::read_to_string(self.data().join("supervisor.pid"));
        let current = file.ok().and_then(|pid| pid.trim().parse().ok());
        if let Some(previous) = self.supervisor.replace(current) {
            self.reaper.ended(previous);
        }
        if let Some(current) = current {
            self.reaper.started(current);
        }
    }
}

impl Drop for Sandbox {
    fn drop(&mut self) {
        if self.run("bin/synapsedb down").is_ok() {
            self.reaper.finish();
        }
    }
}

fn run_page(path: &str) {
    let page = std::fs::read_to_string(synapsedb_dev::binary::root().join(path)).unwrap();
    let examples = examples(&page);
    assert!(examples.iter().any(|example| example.output.is_some()), "{path} documents no output");
    let sandbox = Sandbox::new();
    // `./test.sh` is what runs this test.
    for example in examples.iter().filter(|example| !example.command.starts_with("./test.sh")) {
        let deadline = Instant::now() + crate::NOTICED;
        while let Err(failure) = check(&sandbox, example) {
            assert!(Instant::now() < deadline, "{path}: {}\n{failure}", example.command);
            eprintln!("repeating {}: {failure}", example.command);
            std::thread::sleep(Duration::from_millis(500));
        }
    }
}

fn check(sandbox: &Sandbox, example: &Example) -> Result<(), String> {
    let actual = sandbox.run(&example.command)?;
    match &example.output {
        Some(expected) if !significant_lines(expected).eq(significant_lines(&actual)) => {
            Err(format!("expected:\n{expected}\nactual:\n{actual}"))
        }
        _ => Ok(()),
    }
}

fn significant_lines(text: &str) -> impl Iterator<Item = &str> {
    text.trim_end().lines().map(str::trim_end)
}

/// Extracts the commands of a Markdown page, one per line of each `bash` block.
fn examples(page: &str) -> Vec<Example> {
    let mut examples: Vec<Example> = Vec::new();
    let mut follows_commands = false;
    let parts: Vec<&str> = page.split("```").collect();
    for pair in parts.chunks_exact(2) {
        let (prose, (language, body)) = (pair[0], pair[1].split_once('\n').unwrap());
        if language == "bash" {
            let example = |line: &str| Example { command: line.to_owned(), output: None };
            examples.extend(body.lines().map(example));
        } else if language == "text" && follows_commands && prose.trim().is_empty() {
            examples.last_mut().unwrap().output = Some(body.to_owned());
        }
        follows_commands = language == "bash";
    }
    examples
}
