//! Streams a large object into the store. A bucket keeps the parts of an unfinished multipart upload indefinitely and
//! does not list them as objects, so a marker object records the upload's ID until the upload ends.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::mem::take;

use anyhow::{Context as _, Result};
use futures_util::TryFutureExt as _;
use object_store::aws::AmazonS3;
use object_store::multipart::{MultipartStore as _, PartId};
use object_store::{Error, MultipartId, MultipartUpload};
use tokio::runtime::Handle;
use tokio::task::JoinHandle;

use super::store::Store;

/// The size of a part. A smaller object is written with one request.
const PART_BYTES: usize = 8 << 20;
/// How many parts are uploaded concurrently.
const CONCURRENCY: usize = 2;
/// Appended to an object's name to name its marker.
const MARKER_SUFFIX: &str = ".upload";

/// Writes an object from a blocking thread. [`abort_all`] cleans up after an upload that is not finished.
pub(super) struct Upload {
    store: Store,
    name: String,
    buffer: Vec<u8>,
    multipart: Option<Multipart>,
    in_flight: VecDeque<JoinHandle<Result<Option<PartId>, Error>>>,
    /// The parts that a bucket has acknowledged.
    uploaded: Vec<PartId>,
}

enum Multipart {
    Directory(Box<dyn MultipartUpload>),
    Bucket(AmazonS3, MultipartId),
}

impl Upload {
    pub(super) fn new(store: &Store, name: &str) -> Self {
        let (buffer, multipart, in_flight, uploaded) = Default::default();
        Self { store: store.clone(), name: name.to_owned(), buffer, multipart, in_flight, uploaded }
    }

    /// Completes the object.
    pub(super) fn finish(mut self) -> io::Result<()> {
        block_on(self.complete())
    }

    async fn complete(&mut self) -> Result<()> {
        if self.multipart.is_some() && !self.buffer.is_empty() {
            self.send_part().await?;
        }
        self.await_parts(0).await?;
        match self.multipart.take() {
            None => self.store.put(&self.name, take(&mut self.buffer)).await,
            Some(Multipart::Directory(mut file)) => Ok(file.complete().await.map(drop)?),
            Some(Multipart::Bucket(bucket, id)) => {
                bucket
                    .complete_multipart(&self.store.path(&self.name), &id, take(&mut self.uploaded))
                    .await?;
                // A bucket may forbid deletion, and the marker of a complete upload is harmless.
                let _ = self.store.delete(&format!("{}{MARKER_SUFFIX}", self.name)).await;
                Ok(())
            }
        }
    }

    async fn send_part(&mut self) -> Result<()> {
        self.await_parts(CONCURRENCY - 1).await?;
        let multipart = match &mut self.multipart {
            Some(multipart) => multipart,
            absent => absent.insert(start(&self.store, &self.name).await?),
        };
        let (data, index) =
            (take(&mut self.buffer).into(), self.uploaded.len() + self.in_flight.len());
        self.in_flight.push_back(match multipart {
            Multipart::Directory(file) => tokio::spawn(file.put_part(data).map_ok(|()| None)),
            Multipart::Bucket(bucket, id) => {
                let (bucket, id, path) = (bucket.clone(), id.clone(), self.store.path(&self.name));
                tokio::spawn(
                    async move { bucket.put_part(&path, &id, index, data).await.map(Some) },
                )
            }
        });
        Ok(())
    }

    async fn await_parts(&mut self, remaining: usize) -> Result<()> {
        while self.in_flight.len() > remaining
            && let Some(part) = self.in_flight.pop_front()
        {
            self.uploaded.extend(part.await??);
        }
        Ok(())
    }
}

impl Write for Upload {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let free = PART_BYTES - self.buffer.len();
        let length = bytes.len().min(free);
        self.buffer.reserve_exact(free);
        self.buffer.extend_from_slice(&bytes[..length]);
        if length == free {
            block_on(self.send_part())?;
        }
        Ok(length)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        self.in_flight.iter().for_each(JoinHandle::abort);
    }
}

/// Aborts the multipart uploads whose markers are below a name. The caller removes the markers.
pub(super) async fn abort_all(store: &Store, below: &str) -> Result<()> {
    let Some(bucket) = store.bucket() else { return Ok(()) };
    for (marker, _) in store.list(below).await? {
        let Some(name) = marker.strip_suffix(MARKER_SUFFIX) else { continue };
        let Some(id) = store.get(&marker).await? else { continue };
        match bucket
            .abort_multipart(&store.path(name), &String::from_utf8_lossy(&id).into_owned())
            .await
        {
            Ok(()) | Err(Error::NotFound { .. }) => {}
            Err(error @ Error::PermissionDenied { .. }) => {
                tracing::warn!("could not abort the upload of {name}: {error}")
            }
            Err(error) => {
                return Err(error).with_context(|| format!("could not abort the upload of {name}"));
            }
        }
    }
    Ok(())
}

async fn start(store: &Store, name: &str) -> Result<Multipart> {
    let Some(bucket) = store.bucket() else {
        return store.put_multipart(name).await.map(Multipart::Directory);
    };
    let id = bucket.create_multipart(&store.path(name)).await?;
    store.put(&format!("{name}{MARKER_SUFFIX}"), id.clone()).await?;
    Ok(Multipart::Bucket(bucket.clone(), id))
}

fn block_on(work: impl Future<Output = Result<()>>) -> io::Result<()> {
    Handle::current().block_on(work).map_err(io::Error::other)
}
