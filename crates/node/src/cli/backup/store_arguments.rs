//! The options that select a backup store without a cluster's configuration.

use std::path::{PathBuf, absolute};

use anyhow::{Result, ensure};
use synapsedb_backup::Config;
use synapsedb_backup::store::Store;
use synapsedb_ops::restore::target;

#[derive(clap::Args)]
pub(in crate::cli) struct StoreArguments {
    /// Read the backups from this store: a directory, or s3://BUCKET/PREFIX
    #[arg(long, value_name = "STORE")]
    pub(in crate::cli) from: Option<String>,
    /// With --from: the key file for encrypted backups
    #[arg(long, value_name = "FILE", requires = "from")]
    key_file: Option<PathBuf>,
    /// With --key-file: also read objects that were written before encryption was enabled
    #[arg(long, requires = "key_file")]
    allow_unencrypted: bool,
    /// With --from: the URL of an S3-compatible service [default: $AWS_ENDPOINT_URL_S3, $AWS_ENDPOINT_URL, or
    /// Amazon S3]
    #[arg(long, value_name = "URL", requires = "from")]
    endpoint: Option<String>,
    /// With --from: the region of the bucket [default: $AWS_REGION, or us-east-1]
    #[arg(long, requires = "from")]
    region: Option<String>,
    /// With --from: a file with the access key ID and the secret key on separate lines [default: $AWS_ACCESS_KEY_ID and
    /// $AWS_SECRET_ACCESS_KEY]
    #[arg(long, value_name = "FILE", requires = "from")]
    s3_key_file: Option<PathBuf>,
    /// With --from: use the IAM role of this EC2 instance
    #[arg(long, requires = "from", conflicts_with = "s3_key_file")]
    instance_role: bool,
}

impl StoreArguments {
    /// The configuration of the store, with absolute paths. `None` without `--from`.
    pub(in crate::cli) fn config(&self) -> Result<Option<Config>> {
        let Some(from) = self.from.as_deref().map(str::trim) else { return Ok(None) };
        let variable = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
        let region =
            self.region.clone().or(variable("AWS_REGION")).or(variable("AWS_DEFAULT_REGION"));
        let endpoint = variable("AWS_ENDPOINT_URL_S3").or(variable("AWS_ENDPOINT_URL"));
        let defaults = Config::default();
        let config = Config {
            store: if from.contains("://") {
                from.to_owned()
            } else {
                absolute(from)?.display().to_string()
            },
            s3_endpoint: self.endpoint.clone().or(endpoint).unwrap_or_default(),
            s3_region: region.unwrap_or(defaults.s3_region),
            s3_key_file: self.s3_key_file.as_ref().map(absolute).transpose()?,
            s3_instance_role: self.instance_role,
            key_file: self.key_file.as_ref().map(absolute).transpose()?,
            allow_unencrypted: self.allow_unencrypted,
            ..defaults
        };
        ensure!(!Store::is_absent(&config), "backup store {} does not exist", config.store);
        Ok(Some(config))
    }

    /// Opens the backups of the cluster that a recovery target belongs to. `None` without `--from`.
    pub(in crate::cli) async fn open(&self, recovery_target: &str) -> Result<Option<Store>> {
        let Some(config) = self.config()? else { return Ok(None) };
        target::cluster_store(&Store::open(&config)?, recovery_target).await.map(Some)
    }
}
