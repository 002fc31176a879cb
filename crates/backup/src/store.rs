//! The backup store: a directory, or a bucket of S3 or an S3-compatible service.

use std::io::Read;
use std::path::Path as FilePath;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use futures_util::TryStreamExt as _;
use object_store::aws::AmazonS3;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{
    GetResultPayload, MultipartUpload, ObjectMeta, ObjectStore, ObjectStoreExt as _,
};
use tokio_util::io::{StreamReader, SyncIoBridge};

use super::config::Config;
use super::encryption::Keys;
use super::s3;

/// The timeout for writing an object is this, plus the transfer time at the slowest supported rate.
const PUT_TIMEOUT: Duration = Duration::from_secs(60);
const SLOWEST_BYTES_PER_SECOND: u64 = 16 << 10;

/// The backups of one cluster, or the root that contains the backups of all clusters.
#[derive(Clone, Debug)]
pub struct Store {
    objects: Arc<dyn ObjectStore>,
    /// The same objects, through a client with timeouts that suit uploads.
    uploads: Arc<dyn ObjectStore>,
    bucket: Option<AmazonS3>,
    root: Path,
    /// The store's name in the configuration.
    name: String,
    key: Arc<Keys>,
}

impl Store {
    /// Opens the configured store. No request is sent before the first use.
    ///
    /// # Errors
    /// The kind of store is unknown, the directory cannot be created, or there are no credentials for the bucket.
    pub fn open(config: &Config) -> Result<Self> {
        Self::with_keys(config, Arc::new(Keys::load(config)?))
    }

    /// As [`Store::open`], with keys that have already been read.
    pub(super) fn with_keys(config: &Config, key: Arc<Keys>) -> Result<Self> {
        let name = config.store.trim();
        let local = |path| {
            directory(FilePath::new(path)).map(|files| (files.clone(), files, Path::default()))
        };
        let mut client = None;
        let (objects, uploads, root): (Arc<dyn ObjectStore>, Arc<dyn ObjectStore>, Path) =
            match name.split_once("://") {
                Some(("s3", rest)) => {
                    let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
                    let prefix = Path::parse(prefix.trim_matches('/'))
                        .with_context(|| format!("invalid bucket path in backup.store {name}"))?;
                    let (general, uploads) = s3::clients(config, bucket)?;
                    client = Some(uploads.clone());
                    (Arc::new(general), Arc::new(uploads), prefix)
                }
                Some(("file", path)) => local(path)?,
                Some((kind, _)) => {
                    bail!(
                        "unsupported scheme {kind} in backup.store {name}; specify a directory or s3://BUCKET/PREFIX"
                    )
                }
                None => local(name)?,
            };
        Ok(Self { objects, uploads, bucket: client, root, name: name.to_owned(), key })
    }

    /// Whether the store is a directory that does not exist yet, and is therefore empty.
    pub fn is_absent(config: &Config) -> bool {
        let name = config.store.trim();
        let path = name.strip_prefix("file://").unwrap_or(name);
        !path.contains("://") && !FilePath::new(path).exists()
    }

    /// The store's name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The store's encryption keys.
    pub(super) fn key(&self) -> &Arc<Keys> {
        &self.key
    }

    pub(super) fn set_keys(&mut self, keys: Arc<Keys>) {
        self.key = keys;
    }

    /// The part of the store under a prefix.
    pub fn below(&self, name: &str) -> Self {
        Self { root: self.root.clone().join(name), ..self.clone() }
    }

    pub(super) fn path(&self, name: &str) -> Path {
        name.split_terminator('/').fold(self.root.clone(), |path, part| path.join(part))
    }

    /// Writes a complete object.
    ///
    /// # Errors
    /// The write fails.
    pub async fn put(&self, name: &str, bytes: impl Into<Bytes>) -> Result<()> {
        let bytes: Bytes = bytes.into();
        let limit =
            PUT_TIMEOUT + Duration::from_secs(bytes.len() as u64 / SLOWEST_BYTES_PER_SECOND);
        let put =
            tokio::time::timeout(limit, self.uploads.put(&self.path(name), bytes.into())).await;
        let put = put.ok().with_context(|| format!("timed out writing {name} to {}", self.name))?;
        put.with_context(|| format!("could not write {name} to {}", self.name))?;
        Ok(())
    }

    /// Starts a multipart upload that has no ID.
    pub(super) async fn put_multipart(&self, name: &str) -> Result<Box<dyn MultipartUpload>> {
        Ok(self.uploads.put_multipart(&self.path(name)).await?)
    }

    /// The client for multipart uploads, unless the store is a directory.
    pub(super) fn bucket(&self) -> Option<&AmazonS3> {
        self.bucket.as_ref()
    }

    /// Reads a complete object; `None` if it does not exist.
    ///
    /// # Errors
    /// The store does not respond.
    pub async fn get(&self, name: &str) -> Result<Option<Bytes>> {
        let failed = || format!("could not read {name} from {}", self.name);
        match self.objects.get(&self.path(name)).await {
            Ok(found) => Ok(Some(found.bytes().await.with_context(failed)?)),
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Err(error) => Err(error).with_context(failed),
        }
    }

    /// Returns a streaming reader for an object, for use on a thread that may block.
    ///
    /// # Errors
    /// The object does not exist, or the store does not respond.
    pub async fn reader(&self, name: &str) -> Result<Box<dyn Read + Send>> {
        let found = self.objects.get(&self.path(name)).await;
        let found = found.with_context(|| format!("could not read {name} from {}", self.name))?;
        // Read a local file directly.
        if let GetResultPayload::File(file, _) = found.payload {
            return Ok(Box::new(file));
        }
        let bytes = found.into_stream().map_err(std::io::Error::other);
        Ok(Box::new(SyncIoBridge::new(StreamReader::new(bytes))))
    }

    /// The size of an object; `None` if it does not exist.
    ///
    /// # Errors
    /// The store does not respond.
    pub async fn length(&self, name: &str) -> Result<Option<u64>> {
        match self.objects.head(&self.path(name)).await {
            Ok(meta) => Ok(Some(meta.size)),
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Err(error) => {
                Err(error).with_context(|| format!("could not look up {name} in {}", self.name))
            }
        }
    }

    /// Lists the objects under a prefix, sorted by name. The names are relative to this store.
    ///
    /// # Errors
    /// The store does not respond.
    pub async fn list(&self, below: &str) -> Result<Vec<(String, ObjectMeta)>> {
        let listed = self.objects.list(Some(&self.path(below))).try_collect::<Vec<_>>().await;
        let listed =
            listed.with_context(|| format!("could not list {} in {}", below, self.name))?;
        let root = self.root.parts().count();
        let own = |meta: &ObjectMeta| {
            let parts = meta.location.parts().skip(root);
            parts.map(|part| part.as_ref().to_owned()).collect::<Vec<_>>().join("/")
        };
        let mut named: Vec<_> = listed.into_iter().map(|meta| (own(&meta), meta)).collect();
        named.sort_by(|one, other| one.0.cmp(&other.0));
        Ok(named)
    }

    /// Lists the directories directly under a prefix, without recursion.
    ///
    /// # Errors
    /// The store does not respond.
    pub async fn folders(&self, below: &str) -> Result<Vec<String>> {
        let above = self.path(below);
        let listed = self.objects.list_with_delimiter(Some(&above)).await;
        let listed =
            listed.with_context(|| format!("could not list {} in {}", below, self.name))?;
        let name = |path: &Path| path.filename().map(str::to_owned);
        let mut names: Vec<_> = listed.common_prefixes.iter().filter_map(name).collect();
        names.sort();
        Ok(names)
    }

    /// Removes an object. A missing object is not an error.
    ///
    /// # Errors
    /// The store rejects the deletion.
    pub async fn delete(&self, name: &str) -> Result<()> {
        match self.objects.delete(&self.path(name)).await {
            Err(error) if !matches!(error, object_store::Error::NotFound { .. }) => {
                Err(error).with_context(|| format!("could not delete {name} from {}", self.name))
            }
            _ => Ok(()),
        }
    }

    /// Removes all objects below a name.
    pub(super) async fn delete_all(&self, below: &str) -> Result<()> {
        for (name, _) in self.list(below).await? {
            self.delete(&name).await?;
        }
        let directory = self.name.strip_prefix("file://").unwrap_or(&self.name);
        if !directory.contains("://") {
            // The temporary files of interrupted uploads are not listed.
            let path = FilePath::new(directory).join(self.path(below).as_ref());
            tokio::task::spawn_blocking(move || synapsedb_cluster::os::files::remove(&path))
                .await??;
        }
        Ok(())
    }
}

fn directory(path: &FilePath) -> Result<Arc<dyn ObjectStore>> {
    ensure!(path.is_absolute(), "backup.store {} is not an absolute path", path.display());
    if !path.exists() {
        synapsedb_cluster::os::files::make_dir(path, 0o700)
            .with_context(|| format!("could not create backup directory {}", path.display()))?;
    }
    let store = LocalFileSystem::new_with_prefix(path)
        .with_context(|| format!("could not open backup directory {}", path.display()))?;
    // The objects that a backup references must survive a power failure.
    Ok(Arc::new(store.with_automatic_cleanup(true).with_fsync(true)))
}
