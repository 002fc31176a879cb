//! The backup store: a directory, or a bucket of S3 or an S3-compatible service.

use std::io::Read;
use std::path::Path as FilePath;
use std::sync::Arc;

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use futures_util::TryStreamExt as _;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
use object_store::buffered::BufWriter;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{GetResultPayload, ObjectMeta, ObjectStore, ObjectStoreExt as _};
use tokio_util::io::{StreamReader, SyncIoBridge};

use super::config::Config;
use super::encryption::Key;

/// How much of an object waits in memory until it is sent.
const PIECE_BYTES: usize = 8 << 20;
/// How many pieces of an object are on their way at once.
const PIECES: usize = 2;

/// The backups of one cluster, or what is above those of all.
#[derive(Clone, Debug)]
pub struct Store {
    objects: Arc<dyn ObjectStore>,
    root: Path,
    /// What the configuration calls it.
    name: String,
    key: Key,
}

impl Store {
    /// Opens what the configuration names. Nothing is asked of it before the first use.
    ///
    /// # Errors
    /// The name is of no kind that is known, the directory cannot be made, or there is no key for the bucket.
    pub fn open(config: &Config) -> Result<Self> {
        let name = config.store.trim();
        let objects: (Arc<dyn ObjectStore>, Path) = match name.split_once("://") {
            Some(("s3", rest)) => {
                let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
                let prefix = Path::parse(prefix.trim_matches('/'))
                    .with_context(|| format!("invalid bucket path in backup.store {name}"))?;
                (Arc::new(bucket_of(config, bucket)?), prefix)
            }
            Some(("file", path)) => (directory(FilePath::new(path))?, Path::default()),
            Some((kind, _)) => {
                bail!(
                    "unsupported scheme {kind} in backup.store {name}; specify a directory or s3://BUCKET/PREFIX"
                )
            }
            None => (directory(FilePath::new(name))?, Path::default()),
        };
        let key = config.key_file.as_deref().map(Key::read).transpose()?.unwrap_or_default();
        Ok(Self { objects: objects.0, root: objects.1, name: name.to_owned(), key })
    }

    /// Whether it is a directory that nobody has made yet: then nothing is in it.
    pub(super) fn is_absent(config: &Config) -> bool {
        let name = config.store.trim();
        let path = name.strip_prefix("file://").unwrap_or(name);
        !path.contains("://") && !FilePath::new(path).exists()
    }

    /// What it is called.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// By what its rows are encrypted.
    pub(super) fn key(&self) -> &Key {
        &self.key
    }

    /// What is below a name.
    pub fn below(&self, name: &str) -> Self {
        Self { root: self.root.clone().join(name), ..self.clone() }
    }

    fn path(&self, name: &str) -> Path {
        name.split('/').fold(self.root.clone(), |path, part| path.join(part))
    }

    /// Writes an object as a whole.
    ///
    /// # Errors
    /// The store does not take it.
    pub async fn put(&self, name: &str, bytes: impl Into<Bytes>) -> Result<()> {
        let put = self.objects.put(&self.path(name), bytes.into().into()).await;
        put.with_context(|| format!("could not write {name} to {}", self.name))?;
        Ok(())
    }

    /// Writes an object bit by bit; it is there when the writer is shut down.
    pub fn writer(&self, name: &str) -> BufWriter {
        BufWriter::with_capacity(self.objects.clone(), self.path(name), PIECE_BYTES)
            .with_max_concurrency(PIECES)
    }

    /// Reads an object as a whole; `None` when there is none.
    ///
    /// # Errors
    /// The store does not answer.
    pub async fn get(&self, name: &str) -> Result<Option<Bytes>> {
        let failed = || format!("could not read {name} from {}", self.name);
        match self.objects.get(&self.path(name)).await {
            Ok(found) => Ok(Some(found.bytes().await.with_context(failed)?)),
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Err(error) => Err(error).with_context(failed),
        }
    }

    /// Reads an object bit by bit, on a thread that may wait.
    ///
    /// # Errors
    /// It is not there, or the store does not answer.
    pub async fn reader(&self, name: &str) -> Result<Box<dyn Read + Send>> {
        let found = self.objects.get(&self.path(name)).await;
        let found = found.with_context(|| format!("could not read {name} from {}", self.name))?;
        // A file of this machine needs no detour.
        if let GetResultPayload::File(file, _) = found.payload {
            return Ok(Box::new(file));
        }
        let bytes = found.into_stream().map_err(std::io::Error::other);
        Ok(Box::new(SyncIoBridge::new(StreamReader::new(bytes))))
    }

    /// How long an object is; `None` when there is none.
    ///
    /// # Errors
    /// The store does not answer.
    pub async fn length(&self, name: &str) -> Result<Option<u64>> {
        match self.objects.head(&self.path(name)).await {
            Ok(meta) => Ok(Some(meta.size)),
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Err(error) => {
                Err(error).with_context(|| format!("could not look up {name} in {}", self.name))
            }
        }
    }

    /// The objects below a name, in the order of their names, which are answered without what is above this store.
    ///
    /// # Errors
    /// The store does not answer.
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

    /// What lies directly below, without what is further down.
    ///
    /// # Errors
    /// The store does not answer.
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

    /// Removes an object. One that is not there is no error.
    ///
    /// # Errors
    /// The store does not let it go.
    pub async fn delete(&self, name: &str) -> Result<()> {
        match self.objects.delete(&self.path(name)).await {
            Err(error) if !matches!(error, object_store::Error::NotFound { .. }) => {
                Err(error).with_context(|| format!("could not delete {name} from {}", self.name))
            }
            _ => Ok(()),
        }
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
    // What a backup names must be there after the machine has lost its power.
    Ok(Arc::new(store.with_automatic_cleanup(true).with_fsync(true)))
}

fn bucket_of(config: &Config, bucket: &str) -> Result<object_store::aws::AmazonS3> {
    // Only the first call installs it; whatever is there already serves as well.
    let _ = rustls::crypto::ring::default_provider().install_default();
    let mut builder =
        AmazonS3Builder::from_env().with_bucket_name(bucket).with_region(config.s3_region.as_str());
    if !config.s3_endpoint.is_empty() {
        builder = builder
            .with_endpoint(config.s3_endpoint.as_str())
            .with_allow_http(config.s3_endpoint.starts_with("http://"));
    }
    if let Some(file) = &config.s3_key_file {
        let text = std::fs::read_to_string(file)
            .with_context(|| format!("could not read backup.s3_key_file {}", file.display()))?;
        let mut lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
        let (Some(id), Some(secret)) = (lines.next(), lines.next()) else {
            bail!(
                "{} must contain the access key ID on the first line and the secret key on the second",
                file.display()
            );
        };
        builder = builder.with_access_key_id(id).with_secret_access_key(secret);
    }
    let is_given = |key| builder.get_config_value(&key).is_some();
    ensure!(
        is_given(AmazonS3ConfigKey::AccessKeyId)
            || is_given(AmazonS3ConfigKey::WebIdentityTokenFile)
            || is_given(AmazonS3ConfigKey::ContainerCredentialsRelativeUri),
        "no credentials for bucket {bucket}: set backup.s3_key_file, or AWS_ACCESS_KEY_ID and \
         AWS_SECRET_ACCESS_KEY in the environment of the agents"
    );
    builder.build().with_context(|| format!("could not open bucket {bucket}"))
}
