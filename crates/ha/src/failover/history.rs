//! The failover history: this node's observations and decisions, retained across restarts. Together, the histories of
//! all nodes show which node observed what and when.

use std::collections::VecDeque;
use std::fs::File;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use synapsedb_cluster::http::api::rfc3339;
use synapsedb_core::ids::NodeId;
use utoipa::ToSchema;

/// The name of the file, in the directory of the node.
const FILE: &str = "history.jsonl";
/// The number of retained entries. The file can contain twice as many.
const ENTRIES_MAX: usize = 2_000;

/// Something that was seen or decided.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Entry {
    /// When.
    pub at: String,
    /// The node that says so.
    pub node: u16,
    /// A sentence.
    pub what: String,
}

/// The last entries.
pub(super) struct History {
    me: NodeId,
    file: Option<PathBuf>,
    kept: Mutex<RecentEntries>,
}

#[derive(Default)]
struct RecentEntries {
    entries: VecDeque<Entry>,
    /// Lines of the file.
    lines: usize,
}

impl History {
    /// Loads the history from the node directory. Without a directory, nothing is written.
    pub(super) fn open(dir: Option<&Path>, me: NodeId) -> Self {
        let file = dir.map(|dir| dir.join(FILE));
        let text = file.as_ref().and_then(|file| std::fs::read_to_string(file).ok());
        let text = text.unwrap_or_default();
        // Skip a line that a crash has truncated.
        let entries = text.lines().filter_map(|line| serde_json::from_str(line).ok());
        let mut kept = RecentEntries { entries: entries.collect(), lines: text.lines().count() };
        kept.cut();
        Self { me, file, kept: Mutex::new(kept) }
    }

    /// Adds an entry.
    pub(super) fn note(&self, what: String) {
        let entry = Entry { at: rfc3339(SystemTime::now()), node: self.me.get(), what };
        let mut kept = self.kept.lock();
        kept.entries.push_back(entry);
        kept.cut();
        if let Some(file) = &self.file
            && let Err(error) = kept.write(file)
        {
            tracing::debug!("could not write {}: {error}", file.display());
        }
    }

    /// The retained entries, oldest first.
    pub(super) fn entries(&self) -> Vec<Entry> {
        let kept = self.kept.lock();
        kept.entries.iter().cloned().collect()
    }
}

impl RecentEntries {
    fn cut(&mut self) {
        let over = self.entries.len().saturating_sub(ENTRIES_MAX);
        self.entries.drain(..over);
    }

    /// Appends the last entry to the file, or rewrites the file if it has grown too long.
    fn write(&mut self, file: &Path) -> std::io::Result<()> {
        let line = |entry: &Entry| serde_json::to_string(entry).map(|line| line + "\n");
        if self.lines < 2 * ENTRIES_MAX {
            let Some(last) = self.entries.back() else { return Ok(()) };
            let mut file = File::options().create(true).append(true).open(file)?;
            self.lines += 1;
            return file.write_all(line(last)?.as_bytes());
        }
        let all: Result<String, _> = self.entries.iter().map(line).collect();
        std::fs::write(file, all?)?;
        self.lines = self.entries.len();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn recent_entries_survive_a_restart_and_the_file_size_is_bounded() {
        let dir = tempfile::tempdir().unwrap();
        let open = || History::open(Some(dir.path()), NodeId::new(2).unwrap());
        let history = open();
        for number in 0..=2 * ENTRIES_MAX {
            history.note(number.to_string());
        }
        let file = dir.path().join(FILE);
        let lines = std::fs::read_to_string(&file).unwrap().lines().count();
        assert_eq!(lines, ENTRIES_MAX);
        std::fs::write(&file, std::fs::read_to_string(&file).unwrap() + "{\"at\": \"20").unwrap();
        let entries = open().entries();
        assert_eq!(entries.len(), ENTRIES_MAX);
        assert_eq!(entries[entries.len() - 1].what, (2 * ENTRIES_MAX).to_string());
    }
}
