//! An ext4 file system on a loop device, which loses its unsynced data when its power fails.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use crate::native;
use crate::process::run;

/// The image is sparse.
const IMAGE_BYTES: u64 = 16 << 30;
const RELEASE_TIMEOUT: Duration = Duration::from_secs(120);

/// A file system. The owner's reaper unmounts and removes it.
pub(crate) struct Volume {
    image: PathBuf,
    mount_point: PathBuf,
    shutdown: PathBuf,
}

impl Volume {
    /// Formats `image` and mounts it on a new directory.
    pub(crate) fn create(image: PathBuf, mount_point: PathBuf) -> Result<Self> {
        let shutdown = mount_point.with_file_name("ext4-shutdown");
        native::compile(include_str!("shutdown.c"), &[], &shutdown)?;
        File::create_new(&image)?.set_len(IMAGE_BYTES)?;
        let options = ["-q", "-J", "size=32", "-E", "lazy_itable_init=1,lazy_journal_init=1"];
        run(Command::new("mkfs.ext4").args(options).arg(&image))?;
        let volume = Self { image, mount_point, shutdown };
        volume.mount()?;
        Ok(volume)
    }

    /// Discards everything that has not reached the device, and unmounts the file system.
    pub(crate) fn power_off(&self) -> Result<()> {
        run(Command::new(&self.shutdown).arg(&self.mount_point))?;
        run(Command::new("umount").arg("--lazy").arg(&self.mount_point))?;
        // This also detaches the copies of the mount in other mount namespaces.
        Ok(fs::remove_dir(&self.mount_point)?)
    }

    /// Mounts the file system, which replays its journal.
    pub(crate) fn mount(&self) -> Result<()> {
        ensure!(!self.mount_point.exists(), "{} is already mounted", self.mount_point.display());
        // While the former loop device exists, mount would reuse it together with the stopped file system.
        let deadline = Instant::now() + RELEASE_TIMEOUT;
        while !run(Command::new("losetup").arg("--associated").arg(&self.image))?.is_empty() {
            ensure!(Instant::now() < deadline, "{} is still in use", self.image.display());
            std::thread::sleep(Duration::from_millis(100));
        }
        fs::create_dir(&self.mount_point)?;
        let options = ["-t", "ext4", "-o", "loop,noinit_itable,discard"];
        run(Command::new("mount").args(options).arg(&self.image).arg(&self.mount_point)).map(drop)
    }
}
