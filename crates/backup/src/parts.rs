//! The objects that make up a backup: sections of tar archives, each compressed separately.

use std::fs::File;
use std::io::{self, Read, Write};
use std::path::{Component, Path};

use anyhow::{Context as _, Result, bail, ensure};
use bytes::{Buf as _, Bytes};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use super::encryption::{EncryptingWriter, decrypt};
use super::record::{Content, Part};
use super::store::Store;
use super::tar_scanner::TarScanner;
use super::upload::Upload;

/// A part is closed at the first file boundary after this size.
const PART_BYTES: u64 = 16 << 20;
/// The compression level. It compresses much faster than the server sends, and halves the size.
const LEVEL: i32 = 1;
/// The size of each write to a file.
const COPIED_BYTES: usize = 1 << 20;
/// The number of server messages that can be queued for compression.
const QUEUE: usize = 64;

/// The input of the part writer.
pub(super) enum WriterInput {
    /// Starts new content.
    Begin(Content),
    /// Bytes of the current content.
    Bytes(Bytes),
    /// The copy is complete. Without this, the open part is discarded.
    End,
}

/// Writes parts into the directory of a backup until the input ends.
pub(super) fn write(store: Store) -> (mpsc::Sender<WriterInput>, JoinHandle<Result<Vec<Part>>>) {
    let (feed, input) = mpsc::channel(QUEUE);
    (feed, tokio::task::spawn_blocking(move || write_all(&store, input)))
}

fn write_all(store: &Store, mut input: mpsc::Receiver<WriterInput>) -> Result<Vec<Part>> {
    let (mut parts, mut open) = (Vec::new(), None);
    let (mut content, mut scanner) = (Content::Data, TarScanner::default());
    loop {
        let mut bytes = match input.blocking_recv().context("the backup was interrupted")? {
            WriterInput::End => break,
            WriterInput::Bytes(bytes) => bytes,
            WriterInput::Begin(next) => {
                parts.extend(open.take().map(PartWriter::finish).transpose()?);
                (content, scanner) = (next, TarScanner::default());
                continue;
            }
        };
        while bytes.has_remaining() {
            let part: &mut PartWriter = match &mut open {
                Some(part) => part,
                None => open.insert(PartWriter::new(store, parts.len() + 1, &content)?),
            };
            let is_archive = matches!(content, Content::Data | Content::Tablespace(_));
            let length = if is_archive { scanner.advance(&bytes) } else { bytes.len() };
            part.take(&bytes[..length])?;
            bytes.advance(length);
            let can_end = part.part.has_rows() || is_archive && scanner.is_at_boundary();
            if can_end && part.part.bytes >= PART_BYTES {
                parts.extend(open.take().map(PartWriter::finish).transpose()?);
            }
        }
    }
    parts.extend(open.take().map(PartWriter::finish).transpose()?);
    Ok(parts)
}

/// A part that is being written.
struct PartWriter {
    part: Part,
    encoder: zstd::Encoder<'static, EncryptingWriter<ChecksumStream<Upload>>>,
}

impl PartWriter {
    fn new(store: &Store, number: usize, content: &Content) -> Result<Self> {
        let name = match content {
            Content::Manifest => "backup_manifest.zst".to_owned(),
            Content::Rows(_) => format!("part-{number:05}.jsonl.zst"),
            Content::Data | Content::Tablespace(_) => format!("part-{number:05}.tar.zst"),
        };
        let object = ChecksumStream::new(Upload::new(store, &name));
        let object =
            EncryptingWriter::new(object, store.key()).context("could not start encryption")?;
        let encoder = zstd::Encoder::new(object, LEVEL).context("could not start compression")?;
        let content = content.clone();
        Ok(Self { part: Part { name, content, bytes: 0, stored_bytes: 0, crc32c: 0 }, encoder })
    }

    fn take(&mut self, bytes: &[u8]) -> Result<()> {
        self.part.bytes += bytes.len() as u64;
        self.encoder
            .write_all(bytes)
            .with_context(|| format!("could not write {} of the backup", self.part.name))
    }

    fn finish(self) -> Result<Part> {
        let Self { mut part, encoder } = self;
        let written = encoder.finish().and_then(EncryptingWriter::finish).and_then(|object| {
            object.inner.finish()?;
            Ok((object.bytes, object.crc32c))
        });
        let failed = || format!("could not write {} of the backup", part.name);
        (part.stored_bytes, part.crc32c) = written.with_context(failed)?;
        Ok(part)
    }
}

/// Computes the length and CRC-32C of the bytes that are read or written.
struct ChecksumStream<T> {
    inner: T,
    bytes: u64,
    crc32c: u32,
}

impl<T> ChecksumStream<T> {
    fn new(inner: T) -> Self {
        Self { inner, bytes: 0, crc32c: 0 }
    }

    fn pass(&mut self, bytes: &[u8]) {
        self.bytes += bytes.len() as u64;
        self.crc32c = crc32c::crc32c_append(self.crc32c, bytes);
    }
}

impl<T: Write> Write for ChecksumStream<T> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.inner.write(bytes)?;
        self.pass(&bytes[..written]);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

impl<T: Read> Read for ChecksumStream<T> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        let read = self.inner.read(bytes)?;
        self.pass(&bytes[..read]);
        Ok(read)
    }
}

/// Passes the contents of a part to `take`, and verifies the object's size and checksum.
///
/// # Errors
/// The object is missing, truncated or modified, or `take` fails.
pub async fn read<T: Send + 'static>(
    store: &Store,
    part: &Part,
    take: impl FnOnce(&mut dyn Read) -> Result<T> + Send + 'static,
) -> Result<T> {
    let object = store.reader(&part.name).await?;
    let (part, key) = (part.clone(), store.key().clone());
    let reading = tokio::task::spawn_blocking(move || {
        let damaged = || format!("{} of the backup is damaged", part.name);
        let mut object = ChecksumStream::new(object);
        let opened = decrypt(&mut object, &key);
        let opened =
            opened.with_context(|| format!("could not read {} of the backup", part.name))?;
        let mut decoder = zstd::Decoder::new(opened).context("could not start decompression")?;
        let taken = take(&mut decoder);
        // Report damage to the object first, because it explains any error in the contents.
        let rest = io::copy(&mut decoder, &mut io::sink());
        drop(decoder);
        io::copy(&mut object, &mut io::sink()).with_context(damaged)?;
        ensure!(
            (object.bytes, object.crc32c) == (part.stored_bytes, part.crc32c),
            "{} of the backup is damaged: found {} bytes with checksum {:08x}, expected {} bytes with checksum {:08x}",
            part.name,
            object.bytes,
            object.crc32c,
            part.stored_bytes,
            part.crc32c
        );
        rest.with_context(damaged)?;
        taken
    });
    reading.await.context("reading the backup was interrupted")?
}

fn copy(from: &mut impl Read, mut to: File, buffer: &mut [u8]) -> io::Result<()> {
    loop {
        match from.read(buffer)? {
            0 => return Ok(()),
            read => to.write_all(&buffer[..read])?,
        }
    }
}

/// Creates a file. Its directory may be an entry of another part, which is unpacked at the same time.
fn create(path: &Path) -> io::Result<File> {
    match (File::create(path), path.parent()) {
        (Err(error), Some(dir)) if error.kind() == io::ErrorKind::NotFound => {
            std::fs::create_dir_all(dir)?;
            File::create(path)
        }
        (made, _) => made,
    }
}

/// Unpacks an archive into a directory. A path outside the directory is refused.
///
/// # Errors
/// The archive is invalid, or a write fails.
pub fn unpack(from: &mut dyn Read, into: &Path) -> Result<()> {
    let mut archive = tar::Archive::new(from);
    let mut buffer = vec![0; COPIED_BYTES];
    for entry in archive.entries()? {
        let mut entry = entry?;
        let name = entry.path()?.into_owned();
        let is_below =
            |part: Component<'_>| matches!(part, Component::Normal(_) | Component::CurDir);
        if !name.components().all(is_below) {
            bail!("file {} of the backup is outside the target directory", name.display());
        }
        // Tablespaces are placed inside the data directory, because nodes on one host would otherwise share them.
        let kind = entry.header().entry_type();
        if kind.is_symlink() {
            continue;
        }
        let path = into.join(&name);
        let unpacked = match kind.is_dir() {
            true => std::fs::create_dir_all(&path),
            false => create(&path).and_then(|file| copy(&mut entry, file, &mut buffer)),
        };
        unpacked.with_context(|| format!("could not write {}", path.display()))?;
    }
    Ok(())
}
