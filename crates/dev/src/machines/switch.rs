//! The network between machines: latency, partitions, addresses and host names.

use std::fs;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use super::{Machines, address, ip};
use crate::native::{self, ControlFile};

// The layout of the control file, as in switch.c.
const PORTS: u64 = 16;
const DELAY: u64 = 0;
const IS_CUT: u64 = DELAY + PORTS * PORTS;
const IS_OFF: u64 = IS_CUT + PORTS * PORTS;
const ADDRESS: u64 = IS_OFF + PORTS;

/// The process that forwards packets. It exits when this process does.
pub(super) struct Switch {
    process: Child,
    control: ControlFile,
}

impl Switch {
    pub(super) fn start(directory: &Path, networks: &[PathBuf]) -> Result<Self> {
        ensure!((networks.len() as u64) < PORTS, "at most {} machines are supported", PORTS - 1);
        let program = directory.join("switch");
        native::compile(include_str!("switch.c"), &[], &program)?;
        let control = ControlFile::open(directory.join("links"))?;
        let mut command = Command::new(program);
        command.arg(&control.path).args(networks).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut switch = Self { process: command.spawn()?, control };
        let mut output = switch.process.stdout.take().context("the switch has no output")?;
        output.read_exact(&mut [0]).context("could not start the switch")?;
        Ok(switch)
    }

    /// Drops all packets from and to a machine, independently of partitions.
    pub(super) fn set_off(&self, machine: u8, is_off: bool) {
        self.control.set(IS_OFF + u64::from(machine), is_off.into());
    }
}

impl Drop for Switch {
    fn drop(&mut self) {
        // This closes its input.
        let _ = self.process.wait();
    }
}

impl Machines {
    /// Sets the round-trip time of all links.
    pub fn set_round_trip(&self, round_trip: Duration) {
        for first in self.numbers() {
            (1..first).for_each(|second| self.set_link_round_trip(first, second, round_trip));
        }
    }

    /// Sets the round-trip time between two machines.
    pub fn set_link_round_trip(&self, first: u8, second: u8, round_trip: Duration) {
        for index in [link(first, second), link(second, first)] {
            self.switch.control.set_duration(DELAY + index, round_trip / 2);
        }
    }

    /// Silently drops all packets between two groups of machines.
    pub fn partition(&self, left: &[u8], right: &[u8]) {
        for &first in left {
            for &second in right {
                self.set_cut(first, second, true);
                self.set_cut(second, first, true);
            }
        }
    }

    /// Starts or stops dropping the packets to a machine, which can still send.
    pub fn drop_incoming(&self, machine: u8, is_dropped: bool) {
        self.numbers().for_each(|sender| self.set_cut(sender, machine, is_dropped));
    }

    /// Ends all partitions. Latencies are unchanged.
    pub fn heal(&self) {
        self.numbers().for_each(|machine| self.drop_incoming(machine, false));
    }

    /// Sets a machine's network interface up or down. Unlike in a partition, its processes receive errors.
    ///
    /// # Errors
    /// `ip` fails.
    pub fn connect(&self, machine: u8, connected: bool) -> Result<()> {
        let state = if connected { "up" } else { "down" };
        ip(&format!("-n {} link set cable {state}", self.name(machine))).map(drop)
    }

    /// Replaces a machine's address with `address(number)`.
    ///
    /// # Errors
    /// `ip` fails.
    pub fn set_address(&self, machine: u8, number: u8) -> Result<()> {
        let name = self.name(machine);
        ip(&format!("-n {name} -4 addr flush dev cable"))?;
        ip(&format!("-n {name} addr add {}/24 dev cable", address(number)))?;
        self.switch.control.set(ADDRESS + u64::from(machine), number.into());
        Ok(())
    }

    /// Replaces `/etc/hosts` on all machines, also for running processes. Each name resolves to `address(number)`.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn set_names(&self, names: &[(&str, u8)]) -> Result<()> {
        let mut lines = vec![fs::read_to_string("/etc/hosts")?];
        lines.extend(names.iter().map(|(name, number)| format!("{} {name}", address(*number))));
        Ok(fs::write(self.directory.join("hosts"), lines.join("\n") + "\n")?)
    }

    fn set_cut(&self, sender: u8, receiver: u8, is_cut: bool) {
        self.switch.control.set(IS_CUT + link(sender, receiver), is_cut.into());
    }
}

fn link(sender: u8, receiver: u8) -> u64 {
    u64::from(sender) * PORTS + u64::from(receiver)
}
