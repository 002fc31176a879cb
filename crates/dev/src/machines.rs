//! Several machines on one: network namespaces, each with an address of its own, on a switch between them.

use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use anyhow::{Result, ensure};

use self::delay::DelayedCable;
use crate::turns;

mod delay;

/// Machines 1 to n with the addresses 10.77.0.1 and so on, which only they reach. They are gone when this is dropped.
pub struct Machines {
    /// What the names of the namespaces begin with.
    prefix: String,
    count: u8,
    folder: tempfile::TempDir,
    cables: Vec<DelayedCable>,
}

impl Machines {
    /// Makes them; `None` where that needs more rights or `ip` is missing, which is said.
    ///
    /// # Errors
    /// A command of `ip` fails.
    pub fn new(count: u8) -> Result<Option<Self>> {
        Self::with_delay(count, Duration::ZERO)
    }

    /// As [`Machines::new`], and every packet that a machine sends arrives `delay` later.
    ///
    /// # Errors
    /// A command of `ip` fails, or a delay is requested and `vde_plug` is not installed.
    pub fn with_delay(count: u8, delay: Duration) -> Result<Option<Self>> {
        ensure!(
            delay.is_zero() || Command::new("vde_plug").arg("--help").output().is_ok(),
            "a link delay needs the program vde_plug: install the package vdeplug"
        );
        let has_ip =
            Command::new("ip").arg("-V").output().is_ok_and(|output| output.status.success());
        if !rustix::process::geteuid().is_root() || !has_ip {
            eprintln!("left out: network namespaces need root and iproute2");
            return Ok(None);
        }
        turns::take();
        let folder =
            tempfile::Builder::new().prefix("synapsedb-machines-").tempdir_in("/var/tmp")?;
        let open = <std::fs::Permissions as std::os::unix::fs::PermissionsExt>::from_mode(0o755);
        std::fs::set_permissions(folder.path(), open)?;
        let shared = folder.path().join("shared");
        std::fs::create_dir(&shared)?;
        let for_all = <std::fs::Permissions as std::os::unix::fs::PermissionsExt>::from_mode(0o777);
        std::fs::set_permissions(&shared, for_all)?;
        let prefix = format!("synapsedb-{}", std::process::id());
        let mut machines = Self { prefix, count, folder, cables: Vec::new() };
        let switch = machines.name(0);
        ip(&format!("netns add {switch}"))?;
        ip(&format!("-n {switch} link add switch type bridge"))?;
        ip(&format!("-n {switch} link set switch up"))?;
        for number in 1..=count {
            let name = machines.name(number);
            ip(&format!("netns add {name}"))?;
            // Both ends are made where they belong, so no name of this machine is taken.
            let port = format!("port{number}");
            if delay.is_zero() {
                ip(&format!("-n {name} link add cable type veth peer name {port} netns {switch}"))?;
            } else {
                let ends = [(name.as_str(), "cable"), (switch.as_str(), port.as_str())];
                for (namespace, device) in ends {
                    ip(&format!("-n {namespace} tuntap add {device} mode tap"))?;
                }
                machines.cables.push(DelayedCable::connect(ends, delay)?);
            }
            ip(&format!("-n {switch} link set port{number} master switch up"))?;
            ip(&format!("-n {name} addr add {}/24 dev cable", address(number)))?;
            ip(&format!("-n {name} link set lo up"))?;
            ip(&format!("-n {name} link set cable up"))?;
        }
        Ok(Some(machines))
    }

    fn name(&self, number: u8) -> String {
        format!("{}-{number}", self.prefix)
    }

    /// A directory that only this machine uses.
    pub fn data(&self, number: u8) -> PathBuf {
        self.folder.path().join(format!("machine-{number}"))
    }

    /// A directory that all machines use.
    pub fn shared(&self) -> PathBuf {
        self.folder.path().join("shared")
    }

    /// The network of a machine, as a thread may enter it.
    pub fn network(&self, number: u8) -> PathBuf {
        Path::new("/run/netns").join(self.name(number))
    }

    /// The numbers of all processes that run on a machine.
    ///
    /// # Errors
    /// A command of `ip` fails.
    pub fn processes(&self, number: u8) -> Result<Vec<i32>> {
        let listed = ip(&format!("netns pids {}", self.name(number)))?;
        let listed = String::from_utf8_lossy(&listed.stdout).into_owned();
        Ok(listed.lines().filter_map(|line| line.trim().parse().ok()).collect())
    }

    /// A program on a machine.
    pub fn command(&self, number: u8, program: &Path) -> Command {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &self.name(number)]).arg(program).stdin(Stdio::null());
        command
    }

    /// Pulls the network cable out of a machine, or puts it back.
    ///
    /// # Errors
    /// A command of `ip` fails.
    pub fn connect(&self, number: u8, connected: bool) -> Result<()> {
        let state = if connected { "up" } else { "down" };
        ip(&format!("-n {} link set cable {state}", self.name(number))).map(drop)
    }
}

/// The address of a machine.
pub fn address(number: u8) -> String {
    format!("10.77.0.{number}")
}

impl Drop for Machines {
    fn drop(&mut self) {
        for number in 0..=self.count {
            // It may not have been made.
            let _ = ip(&format!("netns del {}", self.name(number)));
        }
    }
}

fn ip(arguments: &str) -> Result<Output> {
    let output = Command::new("ip").args(arguments.split(' ')).output()?;
    let said = String::from_utf8_lossy(&output.stderr).into_owned();
    ensure!(output.status.success(), "ip {arguments}: {said}");
    Ok(output)
}
