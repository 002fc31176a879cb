//! `synapsedb demo`, and the generated completions and manual pages.

use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::process::{Command, Stdio};

use synapsedb_dev::eventually;

#[tokio::test(flavor = "multi_thread")]
async fn the_tour_runs_and_a_killed_demo_leaves_nothing_behind() {
    // Counts as one of the clusters that may run at a time.
    let other = crate::binary().lay_out(3);
    let dir = tempfile::tempdir().unwrap();
    std::fs::set_permissions(&dir, std::fs::Permissions::from_mode(0o755)).unwrap();
    let mut command = Command::new(crate::binary().path());
    command.arg("demo").env("TMPDIR", dir.path()).env("SYNAPSEDB_DATA", other.data());
    let mut demo = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let (mut input, mut lines) =
        (demo.stdin.take().unwrap(), BufReader::new(demo.stdout.take().unwrap()).lines());
    let mut until_prompt = || {
        lines
            .by_ref()
            .map(Result::unwrap)
            .take_while(|line| !line.starts_with("Press Enter"))
            .collect::<String>()
    };
    assert!(until_prompt().contains("web console"));
    for (typed, expected) in [
        ("", "has restarted and caught up"),
        ("", "the price 29.00"),
        (" 3 \r", "kettles in stock"),
        ("4", "failed with 40P01"),
        ("", "Moved 1"),
        ("", "reviews again"),
        ("2", "the price 29.00"),
    ] {
        // On a busy machine, a vote or a move can time out. Lost data is never retried.
        for attempt in 1.. {
            writeln!(input, "{typed}").unwrap();
            let output = until_prompt();
            assert!(!output.replace(", 0 lost", "").contains(" lost"), "{output}");
            if output.contains(expected) && output.contains("orders committed, 0 lost") {
                break;
            }
            assert!(attempt < 4, "{output}");
        }
    }
    demo.kill().unwrap();
    demo.wait().unwrap();
    eventually("the demo is gone", crate::NOTICED, async || {
        let processes = std::fs::read_dir("/proc").unwrap().flatten();
        let commands = processes
            .filter_map(|process| std::fs::read_to_string(process.path().join("cmdline")).ok());
        let files = std::fs::read_dir(&dir).unwrap().map(|file| format!("{file:?}"));
        commands
            .filter(|line| line.contains(dir.path().to_str().unwrap()))
            .chain(files)
            .next()
            .map_or(Ok(()), Err)
    })
    .await;
    assert!(other.data().join("cluster.json").exists());
}

#[test]
fn completions_and_manual_pages_include_the_commands() {
    let (binary, dir) = (crate::binary(), tempfile::tempdir().unwrap());
    let script = r#"source <("$0" completions bash); COMP_WORDS=(synapsedb import cu) COMP_CWORD=2
        _synapsedb synapsedb cu import; echo "${COMPREPLY[@]}""#;
    let output = Command::new("bash").args(["-c", script]).arg(binary.path()).output().unwrap();
    assert_eq!(output.stdout, b"cutover\n", "{output:?}");
    binary.output(&["man", dir.path().to_str().unwrap()]).unwrap();
    for (page, text) in [("synapsedb.1", "Exit status"), ("synapsedb-link-add.1", "keyless")] {
        assert!(std::fs::read_to_string(dir.path().join(page)).unwrap().contains(text), "{page}");
    }
}
