//! The values for which constraints remain to be verified. A constraint need hold only at the end of the transaction,
//! so the values of a large transaction wait in a temporary file.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{BufRead as _, BufReader, Seek as _, Write as _};
use std::path::Path;

use anyhow::{Context as _, Result};
use synapsedb_replica::this_node::temporary_files::temporary_file;

/// The size of the values at which they are moved to the file.
const MEMORY_BYTES_MAX: usize = 2 << 20;
/// The memory that a value needs in addition to its text.
const OVERHEAD_BYTES: usize = 48;

/// The number of a table within the transaction, and the position among its checks.
pub(super) type CheckId = (usize, usize);
/// Some of the values of a check.
pub(super) type CheckValues = (CheckId, Vec<String>);

/// See the [module](self).
#[derive(Default)]
pub(super) struct CheckQueue {
    values: BTreeMap<CheckId, BTreeSet<String>>,
    bytes: usize,
    /// Contains [`CheckValues`] as lines of JSON.
    file: Option<File>,
}

impl CheckQueue {
    /// Adds a value. The file is created in `directory` when it is needed.
    pub(super) fn push(&mut self, directory: &Path, check: CheckId, value: &str) -> Result<()> {
        if self.values.entry(check).or_default().insert(value.to_owned()) {
            self.bytes += value.len() + OVERHEAD_BYTES;
        }
        if self.bytes < MEMORY_BYTES_MAX {
            return Ok(());
        }
        self.spill(directory).context("could not write a temporary file in the spool directory")
    }

    /// All values. A value can occur more than once.
    pub(super) fn drain(self) -> Result<impl Iterator<Item = Result<CheckValues>> + Send> {
        let file = self.file.map(|mut file| file.rewind().map(|()| file)).transpose()?;
        let lines = file.into_iter().flat_map(|file| BufReader::new(file).lines());
        let stored = lines.map(|line| Ok(serde_json::from_str(&line?)?));
        let rest =
            self.values.into_iter().map(|(check, values)| Ok((check, Vec::from_iter(values))));
        Ok(stored.chain(rest))
    }

    fn spill(&mut self, directory: &Path) -> Result<()> {
        let file = match self.file.take() {
            Some(file) => file,
            None => temporary_file(directory)?,
        };
        let file = self.file.insert(file);
        for entry in std::mem::take(&mut self.values) {
            let mut line = serde_json::to_vec(&entry)?;
            line.push(b'\n');
            file.write_all(&line)?;
        }
        self.bytes = 0;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn values_beyond_the_memory_limit_are_returned_from_the_file() {
        let (directory, mut queue) = (tempfile::tempdir().unwrap(), CheckQueue::default());
        let value = |number: usize| ((number % 3, 1), format!("'{number}\n{:500}'", ""));
        let expected: BTreeSet<_> = (0..10_000).map(value).collect();
        for (check, value) in &expected {
            queue.push(directory.path(), *check, value).unwrap();
        }
        assert!(queue.file.is_some() && !queue.values.is_empty());
        let mut found = BTreeSet::new();
        for (check, values) in queue.drain().unwrap().map(Result::unwrap) {
            found.extend(values.into_iter().map(|value| (check, value)));
        }
        assert_eq!(found, expected);
    }
}
