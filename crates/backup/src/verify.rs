//! Reads a backup as a restore would, and compares every file with the server's backup manifest.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::sync::Arc;

use anyhow::{Context as _, Result, bail, ensure};
use serde::Deserialize;

use super::parts;
use super::record::{self, BASE, Content, NodeCopy, Record};
use super::store::Store;
use super::timestamps::to_postgres;
use super::{configuration, spool_archive, wal};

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
    /// The number of server files.
    pub files: usize,
    /// The total size of the server files.
    pub bytes: u64,
    /// The amount of WAL.
    pub wal_bytes: u64,
}

/// Reads a backup, the backups that it depends on, and everything that was archived from its start to the next backup.
/// `progress` receives the kind of object, the number read and the total.
///
/// # Errors
/// An object is missing, truncated or modified, or cannot be decrypted.
pub async fn verify(
    store: &Store,
    record: &Record,
    mut progress: impl FnMut(&str, usize, usize),
) -> Result<VerificationSummary> {
    let (files, bytes) =
        base_backup(store, record, |done, all| progress("parts", done, all)).await?;
    let next = record::all(store).await?.into_iter().rfind(|next| next.point_at > record.point_at);
    let until = next.map(|next| to_postgres(next.point_at));
    let mut wal_bytes = 0;
    for copy in record.copies() {
        let wal = wal::of_copy(store, copy).await?;
        let (mut done, mut end) = (0, copy.start_lsn);
        wal::scan(store, copy, &wal.pieces, |summary| {
            (end, done) = (wal.pieces[done].end, done + 1);
            progress("WAL files", done, wal.pieces.len());
            end < copy.point_lsn || until.is_none() || summary.last_commit <= until
        })
        .await?;
        if let (Some(resumes_at), None) = (wal.resumes_at, until) {
            bail!(
                "the WAL from {end} to {resumes_at} is missing, so later commits cannot be recovered; run `synapsedb \
                 backup now`"
            );
        }
        spool_archive::check(store, copy.source(), to_postgres(record.begun_at), until).await?;
        wal_bytes += end.bytes_since(copy.start_lsn);
    }
    Ok(VerificationSummary { files, bytes, wal_bytes })
}

/// Reads a backup and the backups that it depends on, without their WAL. Returns the number and size of the files.
///
/// # Errors
/// As [`verify`].
pub async fn base_backup(
    store: &Store,
    record: &Record,
    mut progress: impl FnMut(usize, usize),
) -> Result<(usize, u64)> {
    let mut chain = record::needed_by(store, record).await?;
    chain.push(record.clone());
    let parts = chain.iter().flat_map(Record::copies).map(|copy| copy.parts.len()).sum();
    let (mut files, mut bytes, mut done) = (0, 0, 0);
    for record in &chain {
        let folder = store.below(BASE).below(&record.id);
        for copy in record.copies() {
            let read = read_files(&folder, copy, |number| progress(done + number, parts)).await?;
            (files, bytes, done) = (files + read.0, bytes + read.1, done + copy.parts.len());
        }
    }
    configuration::read(store, record).await?;
    Ok((files, bytes))
}

/// Reads the parts of one node copy. Returns the number and size of the files.
async fn read_files(
    folder: &Store,
    copy: &NodeCopy,
    mut progress: impl FnMut(usize),
) -> Result<(usize, u64)> {
    let manifest = copy.parts.iter().find(|part| part.content == Content::Manifest);
    let manifest = manifest.context("the backup has no manifest")?;
    let manifest: Manifest = parts::read(folder, manifest, |from| {
        serde_json::from_reader(io::BufReader::new(from)).context("the backup manifest is damaged")
    })
    .await?;
    let listed: BTreeMap<String, FileChecksum> = manifest
        .files
        .into_iter()
        .filter_map(|file| Some((file.path?, (file.size, file.checksum.to_lowercase()))))
        .collect();
    let listed = Arc::new(listed);
    let (mut files, mut bytes) = (0, 0);
    for (number, part) in copy.parts.iter().enumerate() {
        progress(number + 1);
        let below = match part.content {
            Content::Data => String::new(),
            Content::Tablespace(number) => format!("pg_tblspc/{number}/"),
            Content::Manifest => continue,
            Content::Rows(_) => {
                parts::read(folder, part, |_| Ok(())).await?;
                continue;
            }
        };
        let listed = listed.clone();
        let read = parts::read(folder, part, move |from| compare(from, &below, &listed)).await?;
        (files, bytes) = (files + read.0, bytes + read.1);
    }
    ensure!(
        files == listed.len(),
        "the backup has {files} of the {} files in its manifest",
        listed.len()
    );
    Ok((files, bytes))
}

/// Compares the files of a part with the manifest, and returns their number and size.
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
        // The manifest lists neither directories nor the files that the server generates only for the restore.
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
