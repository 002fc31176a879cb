//! A machine's disk, power supply and installed software.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use parking_lot::Mutex;
use rustix::process::Signal;

use super::{Machines, PASSWORD, create_public_directory};
use crate::disk::latency::Latency;
use crate::disk::volume::Volume;
use crate::{postgres, process};

const KILL_TIMEOUT: Duration = Duration::from_secs(120);

pub(super) struct Host {
    number: u8,
    volume: Volume,
    pub(super) latency: Latency,
    /// The `synapsedb` binary.
    pub(super) program: Mutex<PathBuf>,
    pub(super) environment: Mutex<BTreeMap<String, OsString>>,
}

impl Host {
    pub(super) fn create(machines: &Machines, number: u8, program: &Path) -> Result<Self> {
        let volume = Volume::create(machines.image(number), machines.mount_point(number))?;
        let latency = Latency::create(&machines.directory, number.into())?;
        let bin_dir = machines.directory.join(format!("postgresql-{number}"));
        wrap_postgres(&bin_dir, &latency)?;
        let mut environment = BTreeMap::from([
            ("SYNAPSEDB_DATA".to_owned(), machines.data(number).into_os_string()),
            ("SYNAPSEDB_POSTGRES__BIN_DIR".to_owned(), bin_dir.into_os_string()),
            ("POSTGRES_PASSWORD".to_owned(), OsString::from(PASSWORD)),
        ]);
        for (name, value) in latency.environment() {
            environment.insert(name.to_owned(), value.into());
        }
        let program = Mutex::new(fs::canonicalize(program)?);
        Ok(Self { number, volume, latency, program, environment: Mutex::new(environment) })
    }

    /// Kills all processes and discards unsynced data. The caller has disconnected and suspended the machine.
    pub(super) fn power_off(&self, machines: &Machines) -> Result<()> {
        let deadline = Instant::now() + KILL_TIMEOUT;
        loop {
            let processes = machines.processes(self.number)?;
            if processes.is_empty() {
                break;
            }
            ensure!(Instant::now() < deadline, "could not kill the processes {processes:?}");
            processes.into_iter().for_each(|pid| process::send(pid, Signal::KILL));
            std::thread::sleep(Duration::from_millis(20));
        }
        machines.save_logs(self.number)?;
        self.volume.power_off()?;
        fs::remove_dir_all(machines.shared_memory(self.number))?;
        create_public_directory(&machines.shared_memory(self.number))
    }

    pub(super) fn boot(&self, machines: &Machines) -> Result<()> {
        self.volume.mount()?;
        machines.switch.set_off(self.number, false);
        Ok(())
    }
}

/// The PostgreSQL binaries that have the host's disk latency.
const DELAYED_PROGRAMS: [&str; 2] = ["postgres", "pg_basebackup"];

/// Creates a directory of PostgreSQL's binaries whose server has disk latency. The agent clears the environment of its
/// server, so a script sets it.
fn wrap_postgres(directory: &Path, latency: &Latency) -> Result<()> {
    let real = postgres::programs(None)?;
    fs::create_dir(directory)?;
    for entry in fs::read_dir(&real)? {
        let entry = entry?;
        if DELAYED_PROGRAMS.iter().all(|name| entry.file_name() != *name) {
            symlink(entry.path(), directory.join(entry.file_name()))?;
        }
    }
    let variables =
        latency.environment().map(|(name, value)| format!("{name}='{value}'")).join(" ");
    let real = real.display();
    for name in DELAYED_PROGRAMS {
        let script = directory.join(name);
        fs::write(
            &script,
            format!("#!/bin/sh\nexport {variables}\nexec '{real}/{name}' \"$@\"\n"),
        )?;
        fs::set_permissions(script, fs::Permissions::from_mode(0o755))?;
    }
    Ok(())
}
