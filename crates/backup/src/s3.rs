//! The clients for an S3 bucket: endpoint, credentials and timeouts.

use anyhow::{Context as _, Result, bail, ensure};
use object_store::ClientConfigKey::{ReadTimeout, Timeout};
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey as Setting, Checksum};

use super::config::Config;

/// The total timeout of a download, which is practically unlimited as long as data keeps arriving.
const DOWNLOAD_TIMEOUT: &str = "7days";
const DOWNLOAD_IDLE_TIMEOUT: &str = "30s";
/// The total timeout of an upload. There is no idle timeout, because the server sends nothing until it has received the
/// entire request.
const UPLOAD_TIMEOUT: &str = "20min";

/// Returns a client for all requests except uploads, and a client for uploads. No request is sent yet.
pub(super) fn clients(config: &Config, bucket: &str) -> Result<(AmazonS3, AmazonS3)> {
    // Fails harmlessly if a provider is already installed.
    let _ = rustls::crypto::ring::default_provider().install_default();
    // Objects are deleted one at a time anyway, and some stores lack DeleteObjects.
    let mut builder = from_environment(config)
        .with_bucket_name(bucket)
        .with_region(config.s3_region.trim())
        .with_config(Setting::DisableBulkDelete, "true");
    if config.s3_checksums {
        builder = builder.with_checksum_algorithm(Checksum::SHA256);
    }
    let endpoint = config.s3_endpoint.trim().trim_end_matches('/');
    if !endpoint.is_empty() {
        let url = reqwest::Url::parse(endpoint)
            .ok()
            .filter(|url| ["http", "https"].contains(&url.scheme()));
        let url = url.with_context(|| {
            format!("invalid S3 endpoint \"{endpoint}\"; specify a URL such as https://minio.example:9000")
        })?;
        builder = builder.with_endpoint(endpoint).with_allow_http(url.scheme() == "http");
    }
    if let Some(file) = &config.s3_key_file {
        let text = std::fs::read_to_string(file)
            .with_context(|| format!("could not read backup.s3_key_file {}", file.display()))?;
        let mut lines = text
            .trim_start_matches('\u{feff}')
            .lines()
            .map(str::trim)
            .filter(|line| !line.is_empty());
        let (Some(id), Some(secret)) = (lines.next(), lines.next()) else {
            bail!(
                "{} must contain the access key ID on the first line and the secret key on the second",
                file.display()
            );
        };
        builder = builder.with_access_key_id(id).with_secret_access_key(secret);
    }
    ensure!(
        config.s3_instance_role || has_credentials(&builder),
        "no credentials for bucket {bucket}: set backup.s3_key_file, or AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY \
         in the environment. To use the role of an EC2 instance, set backup.s3_instance_role, or specify \
         --instance-role with --from"
    );
    let failed = || format!("could not open bucket {bucket}");
    let general = builder
        .clone()
        .with_config(Setting::Client(Timeout), DOWNLOAD_TIMEOUT)
        .with_config(Setting::Client(ReadTimeout), DOWNLOAD_IDLE_TIMEOUT)
        .build()
        .with_context(failed)?;
    let uploads = builder
        .with_credentials(general.credentials().clone())
        .with_config(Setting::Client(Timeout), UPLOAD_TIMEOUT)
        .build()
        .with_context(failed)?;
    Ok((general, uploads))
}

/// Applies the `AWS_*` variables, except those that are empty or that the configuration replaces.
fn from_environment(config: &Config) -> AmazonS3Builder {
    let is_replaced = |setting: &Setting| match setting {
        Setting::Endpoint | Setting::S3Endpoint => !config.s3_endpoint.trim().is_empty(),
        Setting::Token | Setting::SkipSignature => config.s3_key_file.is_some(),
        _ => false,
    };
    std::env::vars_os()
        .filter_map(|(name, value)| {
            let name = name.to_str().filter(|name| name.starts_with("AWS_"))?;
            Some((name.to_ascii_lowercase().parse::<Setting>().ok()?, value.into_string().ok()?))
        })
        .filter(|(setting, value)| !value.is_empty() && !is_replaced(setting))
        .fold(AmazonS3Builder::new(), |builder, (setting, value)| {
            let is_endpoint = matches!(setting, Setting::Endpoint | Setting::S3Endpoint);
            let needs_http = is_endpoint
                && value.starts_with("http://")
                && std::env::var_os("AWS_ALLOW_HTTP").is_none();
            let builder = builder.with_config(setting, value);
            if needs_http { builder.with_allow_http(true) } else { builder }
        })
}

/// Whether credentials are configured. Without them, the client falls back to the instance metadata service.
fn has_credentials(builder: &AmazonS3Builder) -> bool {
    let has = |setting| builder.get_config_value(&setting).is_some();
    has(Setting::AccessKeyId)
        || has(Setting::ContainerCredentialsRelativeUri)
        || (has(Setting::WebIdentityTokenFile) && has(Setting::RoleArn))
        || (has(Setting::ContainerCredentialsFullUri)
            && has(Setting::ContainerAuthorizationTokenFile))
}
