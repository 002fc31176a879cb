//! Copies a stopped server to a newer major version with `pg_upgrade`, preserving commit timestamps.

use std::fs::File;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use super::copy::{control_value, succeeded};
use super::progress::run_program;
use super::{Binaries, Config, OsUser, data_dir, target};
use crate::os::files::make_dir;

/// Creates the data directory of `new` from that of `old`, which is left unchanged. `commit_times` are the oldest and
/// the newest transaction that has a commit timestamp. Blocks without a timeout.
///
/// # Errors
/// One of PostgreSQL's programs fails. The error contains its message.
pub fn copy(
    old: &Config,
    new: &Config,
    commit_times: &str,
    report: impl FnMut(&str),
) -> Result<()> {
    let (user, password) = (OsUser::for_server(&old.os_user)?, target(old)?.password);
    let user = user.as_ref();
    let from = Binaries::find(old.bin_dir.as_deref(), Some(data_dir::major_of(&old.data_dir)?))?;
    let to = data_dir::prepare(new, user, password.as_deref())?;
    match_storage(old, new, user, &to)?;
    // pg_upgrade leaves scripts in its working directory.
    let scratch = data_dir::sibling(&new.data_dir, "run");
    make_dir(&scratch, 0o700)?;
    user.map_or(Ok(()), |user| user.own(&scratch))?;
    let mut command = data_dir::command(&to.program("pg_upgrade"), user);
    command.current_dir(&scratch).env("PGPASSWORD", password.unwrap_or_default());
    for (option, path) in [
        ("--old-bindir", &from.dir),
        ("--old-datadir", &old.data_dir),
        ("--new-datadir", &new.data_dir),
        ("--socketdir", &old.socket_dir),
    ] {
        command.arg(option).arg(path);
    }
    command.args(["--username", &old.agent_role]);
    for (option, server) in [("--old-options", old), ("--new-options", new)] {
        for setting in server.overrides {
            command.arg(option).arg(format!("-c {setting}"));
        }
    }
    // pg_upgrade's servers detach from it, so an idle pg_upgrade may be waiting for work that cannot be observed.
    let output =
        run_program(&mut command, Duration::MAX, report).context("could not run pg_upgrade")?;
    let said = [output.stdout, output.stderr].concat();
    let said = String::from_utf8_lossy(&said);
    let failure = said.rsplit(" ok\n").next().unwrap_or_default();
    ensure!(output.status.success(), "pg_upgrade failed:\n{}", failure.trim());

    // Transaction IDs are preserved, and the format of these files has not changed since PostgreSQL 9.5.
    for entry in std::fs::read_dir(old.data_dir.join("pg_commit_ts"))? {
        let entry = entry?;
        overlay(&entry.path(), &new.data_dir.join("pg_commit_ts").join(entry.file_name()), user)?;
    }
    let settings = "postgresql.auto.conf";
    std::fs::write(new.data_dir.join(settings), std::fs::read(old.data_dir.join(settings))?)?;
    let mut command = data_dir::command(&to.program("pg_resetwal"), user);
    command.args(["--commit-timestamp-ids", commit_times]).arg(&new.data_dir);
    succeeded("pg_resetwal", &command.output().context("could not run pg_resetwal")?)
}

/// Makes the storage options of the new server match the old server. `pg_upgrade` requires equal `initdb` options, and
/// the copy of an attached server has the options of its source.
fn match_storage(
    old: &Config,
    new: &Config,
    user: Option<&OsUser>,
    binaries: &Binaries,
) -> Result<()> {
    let differing = |label: &str| {
        control_value(old, user, label)
            .filter(|value| control_value(new, user, label) != Some(*value))
    };
    let run = |program: &str, option: &str| {
        let mut command = data_dir::command(&binaries.program(program), user);
        let output = command.arg(option).arg("-D").arg(&new.data_dir).output();
        succeeded(program, &output.with_context(|| format!("could not run {program}"))?)
    };
    if differing("Data page checksum version:") == Some(0) {
        run("pg_checksums", "--disable")?;
    }
    if let Some(bytes) = differing("Bytes per WAL segment:") {
        run("pg_resetwal", &format!("--wal-segsize={}", bytes >> 20))?;
    }
    Ok(())
}

/// Overwrites the start of a file with another file, preserving the pages that the new server has appended.
fn overlay(from: &Path, to: &Path, user: Option<&OsUser>) -> Result<()> {
    let write = || {
        let mut file = File::options().create(true).truncate(false).write(true).open(to)?;
        std::io::copy(&mut File::open(from)?, &mut file)?;
        file.sync_all()
    };
    write().with_context(|| format!("could not copy {} to {}", from.display(), to.display()))?;
    user.map_or(Ok(()), |user| user.own(to))
}
