//! Reads a backup as a restore would, and compares every file with the server's backup manifest.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use serde::Deserialize;

use super::parts;
use super::record::{self, BASE, Content, Record};
use super::store::Store;
use super::wal;

/// The server's list of the files that it sent.
#[derive(Deserialize)]
struct Manifest {
    #[serde(rename = "Files")]
    files: Vec<ManifestEntry>,
}

/// A file in the backup manifest.
#[derive(Deserialize)]
struct ManifestEntry {
    #[serde(rename = "Path")]
    path: Option<String>,
    #[serde(rename = "Size")]
    size: u64,
    #[serde(rename = "Checksum", default)]
    checksum: String,
}

/// The size and checksum of a file.
type FileChecksum = (u64, String);

/// The amount of data that [`verify`] read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize)]
pub struct VerificationSummary {
    /// How many files of the server.
    pub files: usize,
    /// How large they are.
    pub bytes: u64,
    /// How much WAL there is from its beginning without a gap.
    pub wal_bytes: u64,
}

/// Reads everything of a backup and of those that it needs. `progress` hears which part comes, and of how many.
///
/// # Errors
/// What is missing, cut or changed.
pub async fn verify(
    store: &Store,
    record: &Record,
    mut progress: impl FnMut(usize, usize),
) -> Result<VerificationSummary> {
    let mut all = record::needed_by(store, record).await?;
    all.push(record.clone());
    let parts = all.iter().map(|record| record.parts.len()).sum();
    let (mut files, mut bytes, mut done) = (0, 0, 0);
    for record in &all {
        let read = read_files(store, record, |number| progress(done + number, parts)).await?;
        (files, bytes, done) = (files + read.0, bytes + read.1, done + record.parts.len());
    }
    let (pieces, through) = wal::of_backup(store, record).await?;
    let wal_bytes = pieces.first().map_or(0, |first| through.bytes_since(first.start));
    Ok(VerificationSummary { files, bytes, wal_bytes })
}

/// Reads the parts of one backup; answers how many files they have, and their size.
async fn read_files(
    store: &Store,
    record: &Record,
    mut progress: impl FnMut(usize),
) -> Result<(usize, u64)> {
    let folder = store.below(BASE).below(&record.id);
    let manifest = record.parts.iter().find(|part| part.content == Content::Manifest);
    let manifest = manifest.context("the backup has no manifest")?;
    let manifest: Manifest = parts::read(&folder, manifest, |from| {
        serde_json::from_reader(io::BufReader::new(from)).context("the backup manifest is damaged")
    })
    .await?;
    let named = manifest.files.into_iter();
    let listed: BTreeMap<String, FileChecksum> = named
        .filter_map(|file| Some((file.path?, (file.size, file.checksum.to_lowercase()))))
        .collect();
    let listed = Arc::new(listed);
    let (mut files, mut bytes) = (0, 0);
    for (number, part) in record.parts.iter().enumerate() {
        progress(number + 1);
        let below = match part.content {
            Content::Data => String::new(),
            Content::Tablespace(number) => format!("pg_tblspc/{number}/"),
            Content::Manifest => continue,
        };
        let listed = listed.clone();
        let read = parts::read(&folder, part, move |from| compare(from, &below, &listed)).await?;
        (files, bytes) = (files + read.0, bytes + read.1);
    }
    ensure!(
        files == listed.len(),
        "the backup has {files} of the {} files in its manifest",
        listed.len()
    );
    Ok((files, bytes))
}

/// Compares the files of a part with the list; answers how many that are, and their size.
fn compare(
    from: &mut dyn Read,
    below: &str,
    listed: &BTreeMap<String, FileChecksum>,
) -> Result<(usize, u64)> {
    let (mut files, mut bytes) = (0, 0);
    let mut archive = tar::Archive::new(from);
    for entry in archive.entries()? {
        let mut entry = entry?;
        let name = entry.path()?.display().to_string();
        let name = format!("{below}{}", name.trim_start_matches("./"));
        // The server lists neither directories nor what it makes for the restore alone.
        let Some((size, checksum)) = listed.get(&name) else { continue };
        let mut sum = 0;
        let mut buffer = vec![0; 64 << 10];
        let mut length = 0;
        loop {
            let read = entry.read(&mut buffer)?;
            if read == 0 {
                break;
            }
            sum = crc32c::crc32c_append(sum, &buffer[..read]);
            length += read as u64;
        }
        let found = hex::encode(sum.to_le_bytes());
        ensure!(
            length == *size && (checksum.is_empty() || found == *checksum),
            "file {name} does not match the backup manifest"
        );
        (files, bytes) = (files + 1, bytes + length);
    }
    Ok((files, bytes))
}
