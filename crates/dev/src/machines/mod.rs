//! Simulates several machines on one host, as network namespaces connected by a switch with adjustable latency.
//!
//! [`HostCluster`] adds disks with latency and power loss, and runs SynapseDB on the machines.

use std::fs::{self, File};
use std::ops::RangeInclusive;
use std::os::fd::AsFd as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, anyhow};
use rustix::process::Signal;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

pub use self::cluster::HostCluster;
pub(crate) use self::location::Location;
use self::switch::Switch;
use crate::reaper::Reaper;
use crate::{place, process, turns};

mod cluster;
mod host;
mod location;
mod switch;

/// The password of the application's role in clusters on machines.
pub const PASSWORD: &str = "not the default";

/// Machines 1 to n with the addresses 10.77.0.1 and so on, which reach only each other. Their processes, mounts and
/// files are removed when this is dropped or this process is killed.
pub struct Machines {
    count: u8,
    directory: PathBuf,
    /// A directory in memory, if enough memory is available.
    memory: PathBuf,
    switch: Switch,
    reaper: Reaper,
}

impl Machines {
    /// Creates the machines. Returns `None` without root, `ip` or TUN devices.
    ///
    /// # Errors
    /// `ip` or the C compiler fails.
    pub fn new(count: u8) -> Result<Option<Self>> {
        let has_network = ip("-V").is_ok() && Path::new("/dev/net/tun").exists();
        if !rustix::process::geteuid().is_root() || !has_network {
            return Ok(None);
        }
        turns::take();
        let directory = temporary_directory(Path::new("/var/tmp"))?;
        let reaper = Reaper::start(&directory)?;
        let memory = temporary_directory(&place::folder())?;
        reaper.directory(&memory);
        create_public_directory(&directory.join("shared"))?;
        fs::write(directory.join("enter.sh"), include_str!("enter.sh"))?;
        let mut networks = Vec::new();
        for name in (1..=count).map(|number| namespace(&directory, number)) {
            reaper.namespace(&name);
            ip(&format!("netns add {name}"))?;
            networks.push(Path::new("/run/netns").join(name));
        }
        let switch = Switch::start(&directory, &networks)?;
        let machines = Self { count, directory, memory, switch, reaper };
        machines.set_names(&[])?;
        for number in machines.numbers() {
            let name = machines.name(number);
            create_public_directory(&machines.shared_memory(number))?;
            machines.set_address(number, number)?;
            ip(&format!("-n {name} link set lo up"))?;
            // Large packets save CPU time in the switch.
            ip(&format!("-n {name} link set cable mtu 9000 txqueuelen 10000 up"))?;
        }
        Ok(Some(machines))
    }

    /// The numbers of all machines.
    pub fn numbers(&self) -> RangeInclusive<u8> {
        1..=self.count
    }

    /// The data directory of a machine. It does not exist initially.
    pub fn data(&self, number: u8) -> PathBuf {
        let disk = self.mount_point(number);
        if self.image(number).exists() { disk.join("data") } else { disk }
    }

    /// The directory of the node on a machine: the one with the highest ID, or else that of the machine's number.
    pub fn node_directory(&self, number: u8) -> PathBuf {
        let data = self.data(number);
        let entries = fs::read_dir(&data).into_iter().flatten().flatten();
        let ids =
            entries.filter(|entry| entry.path().join("agent.toml").exists()).filter_map(|entry| {
                entry.file_name().to_str()?.strip_prefix("node-")?.parse::<u16>().ok()
            });
        data.join(format!("node-{}", ids.max().unwrap_or(number.into())))
    }

    /// A directory that all machines use.
    pub fn shared(&self) -> PathBuf {
        self.directory.join("shared")
    }

    /// The network namespace of a machine.
    pub fn network(&self, number: u8) -> PathBuf {
        Path::new("/run/netns").join(self.name(number))
    }

    /// A command that runs a program on a machine.
    pub fn command(&self, number: u8, program: &Path) -> Command {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &self.name(number), "sh"]);
        command.args(["enter.sh", "hosts"].map(|file| self.directory.join(file)));
        command.arg(self.shared_memory(number)).arg(program).stdin(Stdio::null());
        command
    }

    /// The IDs of all processes on a machine.
    ///
    /// # Errors
    /// `ip` fails.
    pub fn processes(&self, number: u8) -> Result<Vec<u32>> {
        let listed = ip(&format!("netns pids {}", self.name(number)))?;
        Ok(listed.lines().filter_map(|line| line.trim().parse().ok()).collect())
    }

    /// Sends a signal to the processes in these PID files, whose paths are relative to the node's directory.
    ///
    /// # Errors
    /// A file cannot be read.
    pub fn signal(&self, number: u8, files: &[&str], signal: Signal) -> Result<()> {
        let mut named = Vec::<u32>::new();
        for file in files {
            let text = fs::read_to_string(self.node_directory(number).join(file))?;
            named.push(text.lines().next().unwrap_or_default().trim().parse()?);
        }
        let running = self.processes(number)?;
        named.retain(|pid| running.contains(pid));
        named.into_iter().for_each(|pid| process::send(pid, signal));
        Ok(())
    }

    /// Suspends or resumes all processes of a machine, or only those of one program.
    ///
    /// # Errors
    /// `ip` fails.
    pub fn freeze(&self, number: u8, program: Option<&str>, is_frozen: bool) -> Result<()> {
        for pid in self.processes(number)? {
            let name = || fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
            if program.is_none_or(|program| name().trim_end() == program) {
                process::send(pid, if is_frozen { Signal::STOP } else { Signal::CONT });
            }
        }
        Ok(())
    }

    /// Copies the logs of all machines to a directory that outlives them, and prints its path.
    pub fn keep_logs(&self) {
        let keep = || -> Result<PathBuf> {
            self.numbers().try_for_each(|number| self.save_logs(number))?;
            let kept = tempfile::Builder::new().prefix("synapsedb-logs-").tempdir_in("/var/tmp")?;
            fs::rename(self.directory.join("logs"), kept.path())?;
            Ok(kept.keep())
        };
        match keep() {
            Ok(kept) => eprintln!("the logs are kept in {}", kept.display()),
            Err(error) => eprintln!("could not keep the logs: {error:#}"),
        }
    }

    /// Copies a machine's current logs to `host-N/BOOT`, because a power loss truncates them.
    fn save_logs(&self, number: u8) -> Result<()> {
        let boots = self.directory.join(format!("logs/host-{number}"));
        fs::create_dir_all(&boots)?;
        let target = boots.join(format!("{:03}", fs::read_dir(&boots)?.count() + 1));
        fs::create_dir(&target)?;
        for directory in [self.data(number), self.node_directory(number)] {
            for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
                if entry.path().extension().is_some_and(|extension| extension == "log") {
                    fs::copy(entry.path(), target.join(entry.file_name()))?;
                }
            }
        }
        Ok(())
    }

    fn name(&self, number: u8) -> String {
        namespace(&self.directory, number)
    }

    fn mount_point(&self, number: u8) -> PathBuf {
        self.directory.join(format!("machine-{number}"))
    }

    fn image(&self, number: u8) -> PathBuf {
        self.memory.join(format!("disk-{number}"))
    }

    fn shared_memory(&self, number: u8) -> PathBuf {
        self.memory.join(format!("shm-{number}"))
    }
}

impl Drop for Machines {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.keep_logs();
        }
        self.reaper.clean_up();
    }
}

/// The initial address of a machine.
pub fn address(number: u8) -> String {
    format!("10.77.0.{number}")
}

/// Runs `work` on a new thread in a network namespace. Sockets that it creates remain in that namespace.
///
/// # Errors
/// The namespace cannot be entered, or `work` fails.
pub fn in_network<T: Send>(network: &Path, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    let file = File::open(network).context("could not open the network namespace")?;
    let enter = move || -> Result<T> {
        move_into_link_name_space(file.as_fd(), Some(LinkNameSpaceType::Network))?;
        work()
    };
    std::thread::scope(|scope| scope.spawn(enter).join())
        .map_err(|_| anyhow!("a thread panicked"))?
}

fn namespace(directory: &Path, number: u8) -> String {
    format!("{}-{number}", directory.file_name().unwrap_or_default().to_string_lossy())
}

fn temporary_directory(parent: &Path) -> Result<PathBuf> {
    let directory = tempfile::Builder::new().prefix("synapsedb-machines-").tempdir_in(parent)?;
    fs::set_permissions(directory.path(), fs::Permissions::from_mode(0o755))?;
    Ok(directory.keep())
}

fn create_public_directory(path: &Path) -> Result<()> {
    fs::create_dir(path)?;
    Ok(fs::set_permissions(path, fs::Permissions::from_mode(0o777))?)
}

fn ip(arguments: &str) -> Result<String> {
    process::run(Command::new("ip").args(arguments.split(' ')))
}
