//! Switches from root to the owner of a cluster, because the agents could not read files that root creates.

use std::os::unix::fs::MetadataExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;

use synapsedb_ops::layout::CLUSTER_FILE;

/// The location of root's clusters, whose ownership a package may have given to another user.
pub(super) const SYSTEM_DATA: &str = "/var/lib/synapsedb";
/// The environment variable that preserves the original user ID for the audit log.
pub(super) const CALLER_UID: &str = "SYNAPSEDB_CALLER_UID";

/// If run by root, re-executes this program as the user who owns the cluster in `data`, unless that is root too.
/// Returns if there is nothing to do, or if that user may not run the program.
pub(super) fn become_owner(data: &Path) {
    if !rustix::process::geteuid().is_root() {
        return;
    }
    // The owner of an empty directory counts only at the location where packages create it.
    let said = data.join(CLUSTER_FILE).metadata();
    let said = said
        .or_else(|error| if data == Path::new(SYSTEM_DATA) { data.metadata() } else { Err(error) });
    let Ok(owner) = said else { return };
    let Ok(program) = std::env::current_exe() else { return };
    if owner.uid() == 0 {
        return;
    }
    let mut arguments = std::env::args_os();
    let name = arguments.next().unwrap_or_default();
    let mut command = Command::new(&program);
    // Root's home directory may be inaccessible to the owner. Without `HOME`, programs look up the owner's directory.
    command.arg0(name).args(arguments).env("SYNAPSEDB_DATA", data).env_remove("HOME");
    command.env(CALLER_UID, "0");
    let error = command.uid(owner.uid()).gid(owner.gid()).exec();
    super::eprint_line(format_args!(
        "Continuing as root: the owner of {} (user {}) cannot run {}: {error}",
        data.display(),
        owner.uid(),
        program.display()
    ));
}
