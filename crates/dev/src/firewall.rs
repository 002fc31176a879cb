//! Drops packets with nftables rules: those between a node and its peers, or those of one TCP port.
//!
//! All nodes of a test use 127.0.0.1, so addresses do not distinguish them. A node's incoming packets are identified by
//! its port, and its outgoing packets by the control group of its agent. The rules are in a dedicated table, which is
//! named after this process and the node, and are removed with that table.

use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, bail};

/// Where version 2 of the control groups may be mounted, next to or below version 1.
const MOUNTS: [&str; 2] = ["/sys/fs/cgroup", "/sys/fs/cgroup/unified"];

/// Whether packets can be dropped here.
///
/// # Errors
/// The missing prerequisite: root privileges or nftables.
pub fn available() -> Result<()> {
    if !rustix::process::geteuid().is_root() {
        bail!("cutting off a node or a connection needs root");
    }
    let asked = Command::new("nft").args(["list", "tables"]).stdin(Stdio::null()).output();
    if !asked.is_ok_and(|output| output.status.success()) {
        bail!("cutting off a node or a connection needs nftables (the program nft)");
    }
    Ok(())
}

/// The control group of one agent, which identifies its packets.
#[derive(Debug)]
pub struct Group {
    folder: PathBuf,
}

impl Group {
    /// Creates the group `name`.
    ///
    /// # Errors
    /// Why this machine cannot cut off a node: no root, no nftables, no control groups.
    pub fn make(name: &str) -> Result<Self> {
        available()?;
        let mount = MOUNTS.iter().map(PathBuf::from);
        let Some(mount) = mount.into_iter().find(|path| path.join("cgroup.procs").is_file()) else {
            bail!("cutting off a node needs version 2 of the kernel's control groups");
        };
        let folder = mount.join(name);
        fs::create_dir_all(&folder)
            .with_context(|| format!("make the control group {}", folder.display()))?;
        Ok(Self { folder })
    }

    /// The directory of the group.
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// The file into which a process writes its PID to join the group.
    pub fn members(&self) -> PathBuf {
        self.folder.join("cgroup.procs")
    }

    /// The cgroup's name as nft writes it: relative to /sys/fs/cgroup.
    fn name(&self) -> String {
        let relative = self.folder.strip_prefix(MOUNTS[0]).unwrap_or(&self.folder);
        relative.display().to_string()
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        // Removal fails while the group contains a process. An empty group costs nothing.
        let _ = fs::remove_dir(&self.folder);
    }
}

/// A network cut, which is repaired on drop.
#[derive(Debug)]
pub struct Cut {
    table: String,
}

impl Cut {
    /// Drops all packets from and to a TCP port of this machine. Neither end of its connections is notified.
    ///
    /// # Errors
    /// When nft refuses the rules.
    pub fn port(table: &str, port: u16) -> Result<Self> {
        Self::dropping(table, &[format!("tcp sport {port}"), format!("tcp dport {port}")])
    }

    /// Drops the packets of one TCP connection. Other connections may have the same client port.
    ///
    /// # Errors
    /// When nft refuses the rules.
    pub fn connection(table: &str, client_port: u16, server_port: u16) -> Result<Self> {
        let direction = |from, to| format!("tcp sport {from} tcp dport {to}");
        Self::dropping(
            table,
            &[direction(client_port, server_port), direction(server_port, client_port)],
        )
    }

    /// Drops the packets longer than `bytes` that a TCP port of this machine sends: short messages still pass, while a
    /// connection that carries a long one stalls.
    ///
    /// # Errors
    /// When nft refuses the rules.
    pub fn large_packets(table: &str, port: u16, bytes: u16) -> Result<Self> {
        Self::dropping(table, &[format!("tcp sport {port} meta length > {bytes}")])
    }

    /// Drops the outgoing packets that meet any of these conditions.
    fn dropping(table: &str, conditions: &[String]) -> Result<Self> {
        let drops = conditions.join(" drop\n");
        let rules = format!(
            "table inet {table} {{
                chain sent {{
                    type filter hook output priority 0; policy accept;
                    {drops} drop
                }}
            }}"
        );
        Self::by(table, &rules)
    }

    /// Drops everything between two agents, each with the port on which it listens, and nothing else.
    ///
    /// # Errors
    /// When nft refuses the rules.
    pub fn between(table: &str, one: (&Group, u16), other: (&Group, u16)) -> Result<Self> {
        let rule = |hook: &str, (from, _): (&Group, u16), (_, port): (&Group, u16)| {
            let side = if hook == "output" { "dport" } else { "sport" };
            let group = from.name();
            format!(
                "socket cgroupv2 level 1 \"{group}\" meta l4proto {{ tcp, udp }} th {side} {port} drop"
            )
        };
        let chain = |hook: &str| {
            format!(
                "chain {hook}_ {{ type filter hook {hook} priority 0; policy accept;\n{}\n{}\n}}",
                rule(hook, one, other),
                rule(hook, other, one)
            )
        };
        let rules = format!("table inet {table} {{\n{}\n{}\n}}", chain("output"), chain("input"));
        Self::by(table, &rules)
    }

    /// Drops the packets between the agent of `group`, which listens on `own`, and its peers, which listen on `others`.
    ///
    /// # Errors
    /// When nft refuses the rules.
    pub fn make(table: &str, group: &Group, own: u16, others: &[u16]) -> Result<Self> {
        let ports = others.iter().map(u16::to_string).collect::<Vec<_>>().join(", ");
        let group = group.name();
        let rules = format!(
            "table inet {table} {{
                chain sent {{
                    type filter hook output priority 0; policy accept;
                    meta l4proto {{ tcp, udp }} th sport {own} drop
                    meta l4proto {{ tcp, udp }} th dport {own} drop
                    socket cgroupv2 level 1 \"{group}\" meta l4proto {{ tcp, udp }} th dport {{ {ports} }} drop
                }}
                chain received {{
                    type filter hook input priority 0; policy accept;
                    socket cgroupv2 level 1 \"{group}\" meta l4proto {{ tcp, udp }} th sport {{ {ports} }} drop
                }}
            }}"
        );
        Self::by(table, &rules)
    }

    fn by(table: &str, rules: &str) -> Result<Self> {
        nft(rules).with_context(|| format!("set up the nftables table {table}"))?;
        Ok(Self { table: table.to_owned() })
    }
}

impl Drop for Cut {
    fn drop(&mut self) {
        if let Err(error) = nft(&format!("delete table inet {}", self.table)) {
            tracing::warn!("the nftables table {} is left behind: {error:#}", self.table);
        }
    }
}

fn nft(rules: &str) -> Result<()> {
    let mut child = Command::new("nft")
        .args(["-f", "-"])
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .context("run nft")?;
    child.stdin.take().context("the input of nft")?.write_all(rules.as_bytes())?;
    let output = child.wait_with_output()?;
    if !output.status.success() {
        bail!("nft: {}", String::from_utf8_lossy(&output.stderr).trim());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn firewall_rules_are_installed_and_removed() -> Result<()> {
        let name = format!("synapsedb_dev_{}_test", std::process::id());
        let group = match Group::make(&name) {
            Ok(group) => group,
            Err(error) => {
                eprintln!("skipped: {error:#}");
                return Ok(());
            }
        };
        // Ports below those of any cluster of a test.
        drop(Cut::make(&name, &group, 19_001, &[19_002, 19_003])?);
        assert!(Cut::make(&name, &group, 19_001, &[19_002]).is_ok(), "the table was not removed");
        Ok(())
    }
}
