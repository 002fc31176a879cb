//! Records the commands that act without the HTTP API in `audit.log` of the cluster directory.

use std::fs::File;
use std::io::Write as _;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::PathBuf;

use anyhow::Result;
use clap::ArgMatches;
use clap::parser::ValueSource;
use rustix::process::{geteuid, getuid};
use synapsedb_cluster::audit::{Entry, TARGET};
use synapsedb_ops::layout::{AUDIT_FILE, CLUSTER_FILE};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use super::{DataDir, eprint_line, owner};

/// The commands that use the cluster's files, secrets or processes directly.
const COMMANDS: &[&str] = &[
    "backup drill",
    "backup dump",
    "backup expire",
    "backup extract",
    "cert rotate",
    "cert share",
    "down",
    "drop-sample",
    "import",
    "import cancel",
    "large-objects disable",
    "large-objects enable",
    "link add",
    "link remove",
    "node join",
    "node part",
    "node reseed",
    "node set-address",
    "node token",
    "recover",
    "restore",
    "up",
    "update run",
];
/// The arguments that are never secrets.
const LOGGED_ARGUMENTS: [&str; 8] =
    ["admin", "destroy", "host", "keep", "keep_days", "node", "plan", "target"];

/// One run of an audited command.
pub(super) struct Invocation {
    data: PathBuf,
    entry: Entry,
}

impl Invocation {
    /// Records the start of the command. Returns `None` if the command is not audited.
    pub(super) fn start(mut matches: &ArgMatches) -> Option<Self> {
        let (mut words, mut dir) = (Vec::new(), None);
        while let Some((word, inner)) = matches.subcommand() {
            words.push(word);
            dir = inner.try_get_one::<PathBuf>("dir").ok().flatten().cloned().or(dir);
            matches = inner;
        }
        let command = words.join(" ");
        if !COMMANDS.contains(&command.as_str()) && argument(matches, "admin").is_none() {
            return None;
        }
        let uid =
            std::env::var(owner::CALLER_UID).unwrap_or_else(|_| getuid().as_raw().to_string());
        let mut entry = Entry::new("command")
            .field("uid", uid)
            .optional("sudo_user", std::env::var("SUDO_USER").ok())
            .field("pid", std::process::id())
            .field("command", command);
        for name in LOGGED_ARGUMENTS {
            entry = entry.optional(name, argument(matches, name));
        }
        let invocation = Self { data: DataDir { dir }.absolute().ok()?, entry };
        invocation.record("started");
        Some(invocation)
    }

    /// Appends an entry. A failure is only reported, because the command might be needed to free a full disk.
    pub(super) fn record(&self, outcome: &str) {
        // Root runs the command again as the cluster's owner, and that process writes the entries.
        let cluster = self.data.join(CLUSTER_FILE).metadata();
        if cluster.is_ok_and(|cluster| cluster.uid() == geteuid().as_raw())
            && let Err(error) = self.append(outcome)
        {
            let file = self.data.join(AUDIT_FILE);
            eprint_line(format_args!("Warning: could not write to {}: {error}", file.display()));
        }
    }

    fn append(&self, outcome: &str) -> Result<()> {
        let now = OffsetDateTime::now_utc().format(&Rfc3339)?;
        let line =
            format!("{now}  INFO {TARGET}: {}\n", self.entry.clone().field("outcome", outcome));
        let mut file = File::options()
            .create(true)
            .append(true)
            .mode(0o600)
            .open(self.data.join(AUDIT_FILE))?;
        Ok(file.write_all(line.as_bytes())?)
    }
}

/// The value of an argument that was specified on the command line.
fn argument(matches: &ArgMatches, name: &str) -> Option<String> {
    let values: Vec<_> =
        matches.try_get_raw(name).ok()??.map(|value| value.to_string_lossy()).collect();
    (matches.value_source(name) == Some(ValueSource::CommandLine)).then(|| values.join(","))
}
