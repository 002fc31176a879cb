//! The user that runs the server: PostgreSQL refuses to run as root.

use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result};

/// An unprivileged user of the system.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OsUser {
    /// The user name.
    pub name: String,
    /// The user ID.
    pub uid: u32,
    /// The ID of the primary group.
    pub gid: u32,
}

impl OsUser {
    /// The user that runs the server: `name` if this process is root, and otherwise `None` for the current user.
    ///
    /// # Errors
    /// When this process is root and there is no such user.
    pub fn for_server(name: &str) -> Result<Option<Self>> {
        if !rustix::process::geteuid().is_root() {
            return Ok(None);
        }
        let passwd =
            std::fs::read_to_string("/etc/passwd").context("could not read /etc/passwd")?;
        let user = passwd.lines().find_map(|line| {
            let fields: Vec<&str> = line.split(':').collect();
            (fields.first() == Some(&name))
                .then(|| Some((fields.get(2)?.parse().ok()?, fields.get(3)?.parse().ok()?)))?
        });
        let (uid, gid) = user.with_context(|| {
            format!(
                "cannot run PostgreSQL as root, and user `{name}` does not exist; nothing was changed. Install the \
                 PostgreSQL package, create the user, or set postgres.os_user"
            )
        })?;
        Ok(Some(Self { name: name.to_owned(), uid, gid }))
    }

    /// Makes a command run as this user. The standard library drops the supplementary groups of root as well.
    pub fn apply(&self, command: &mut Command) {
        command.uid(self.uid).gid(self.gid);
    }

    /// Makes this user the owner of a file or directory.
    ///
    /// # Errors
    /// The owner cannot be changed.
    pub fn own(&self, path: &Path) -> Result<()> {
        std::os::unix::fs::chown(path, Some(self.uid), Some(self.gid)).with_context(|| {
            format!("could not change the owner of {} to {}", path.display(), self.name)
        })
    }
}
