//! Rotates and follows log files that other processes append to.
//!
//! A server outlives its agent and cannot reopen its standard error, so a log is copied to `NAME.1` and then truncated.
//! A file lock orders rotations and followers. Writers do not take the lock: logging never waits, but a line that is
//! written between the last read and the truncation is lost.

use std::fs::{self, File};
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use rustix::fs::{FlockOperation, flock};

/// The largest number of rotated files per log.
pub const FILES_KEPT_MAX: u32 = 100;

/// Reads the lines that are appended to a log, across rotations.
pub struct Follower {
    path: PathBuf,
    position: u64,
    /// The newest rotated file at the last read. It is kept open so that its inode number is not reused.
    rotated: Option<File>,
    incomplete_line: Vec<u8>,
}

impl Follower {
    /// Starts at the current end of the log, which need not exist yet.
    pub fn new(path: PathBuf) -> Self {
        let log = open_shared(&path);
        let position = log
            .as_ref()
            .ok()
            .and_then(|log| log.metadata().ok())
            .map_or(0, |metadata| metadata.len());
        Self {
            rotated: File::open(rotated(&path, 1)).ok(),
            path,
            position,
            incomplete_line: Vec::new(),
        }
    }

    /// Returns the lines that have been completed since the last call.
    pub fn read(&mut self) -> io::Result<String> {
        let log = open_shared(&self.path)?;
        let inode = |file: &File| file.metadata().ok().map(|metadata| metadata.ino());
        let known = self.rotated.as_ref().and_then(inode);
        let unread: Vec<File> = (1..=FILES_KEPT_MAX)
            .map_while(|number| File::open(rotated(&self.path, number)).ok())
            .take_while(|file| inode(file) != known)
            .collect();
        for file in unread.into_iter().rev() {
            self.read_rest(&file)?;
            (self.position, self.rotated) = (0, Some(file));
        }
        self.read_rest(&log)?;
        let end = self.incomplete_line.iter().rposition(|byte| *byte == b'\n');
        let rest = self.incomplete_line.split_off(end.map_or(0, |end| end + 1));
        Ok(String::from_utf8_lossy(&std::mem::replace(&mut self.incomplete_line, rest))
            .into_owned())
    }

    fn read_rest(&mut self, mut file: &File) -> io::Result<()> {
        if file.metadata()?.len() < self.position {
            // Another program has truncated or replaced the file.
            self.position = 0;
        }
        file.seek(SeekFrom::Start(self.position))?;
        self.position += file.read_to_end(&mut self.incomplete_line)? as u64;
        Ok(())
    }
}

/// The path of a rotated file. Number 1 is the newest, and number 0 is an unfinished copy.
pub fn rotated(log: &Path, number: u32) -> PathBuf {
    let mut path = log.as_os_str().to_owned();
    path.push(format!(".{number}"));
    path.into()
}

/// Rotates a log that is a regular file of at least `bytes_max`, and keeps `files_kept` rotated files. Blocks.
///
/// # Errors
/// The log could not be copied, for example because the disk is full. The log is then unchanged.
pub fn rotate(path: &Path, bytes_max: u64, files_kept: u32) -> io::Result<()> {
    if !path.metadata().is_ok_and(|metadata| metadata.is_file() && metadata.len() >= bytes_max) {
        return Ok(());
    }
    let mut log = File::options().read(true).write(true).open(path)?;
    if flock(&log, FlockOperation::NonBlockingLockExclusive) == Err(rustix::io::Errno::WOULDBLOCK) {
        return Ok(());
    }
    // A writer without O_APPEND, such as the shell's `>`, leaves a hole in place of the rotated part.
    let start = rustix::fs::seek(&log, rustix::fs::SeekFrom::Data(0)).unwrap_or(0);
    let metadata = log.metadata()?;
    if metadata.len().saturating_sub(start) < bytes_max {
        return Ok(());
    }
    let partial = rotated(path, 0);
    let _ = fs::remove_file(&partial);
    let mut copy = File::options()
        .write(true)
        .create_new(true)
        .mode(metadata.mode() & 0o777)
        .open(&partial)?;
    io::copy(&mut log, &mut copy).inspect_err(|_| drop(fs::remove_file(&partial)))?;
    for number in (0..=FILES_KEPT_MAX).rev().filter(|number| rotated(path, *number).exists()) {
        match number < files_kept {
            true => fs::rename(rotated(path, number), rotated(path, number + 1))?,
            false => fs::remove_file(rotated(path, number))?,
        }
    }
    // These lines were written during the renames.
    io::copy(&mut log, &mut copy)?;
    log.set_len(0)
}

fn open_shared(path: &Path) -> io::Result<File> {
    let log = File::open(path)?;
    // On a file system without locks, a follower might repeat lines.
    let _ = flock(&log, FlockOperation::LockShared);
    Ok(log)
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    #[test]
    fn a_follower_reads_every_line_once_across_rotations() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        let path = dir.path().join("agent.log");
        let mut writer = File::options().create(true).append(true).open(&path)?;
        let mut follower = Follower::new(path.clone());
        let (mut written, mut read) = (String::new(), String::new());
        for number in 0..100 {
            let text = format!("{number}\nline ");
            writer.write_all(text.as_bytes())?;
            written += &text;
            rotate(&path, 30, 2)?;
            if number % 7 == 1 {
                read += &follower.read()?;
            }
        }
        assert_eq!(read + "line ", written);
        assert_eq!(fs::read_dir(&dir)?.count(), 3);
        Ok(())
    }
}
