//! Keeps the node certificate valid: reloads changed files, and renews a certificate that the CA on this host has
//! issued. A renewal writes only the certificate, so it is atomic.

use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result, ensure};

use super::authority::{PUBLIC, Validity, read_key_pair};
use super::{CaDirectory, Certificate, Config, EXPIRY_WARNING, Handle, load, rotation};
use crate::audit::Entry;
use crate::component::Component;
use crate::identity::Identity;
use crate::os::files::write_atomic;

const CHECK_INTERVAL: Duration = Duration::from_secs(10);
const DAY: Duration = Duration::from_secs(24 * 60 * 60);
/// A certificate is renewed when it expires in fewer than this many days.
const RENEWAL_DAYS: i64 = 30;
/// The minimum validity of a reissued certificate.
const VALID_DAYS: u32 = 365;

/// The contents of the trust file, the certificate and the key.
type Contents = [Option<Vec<u8>>; 3];

/// The contents that are in use, and those that the last reload has rejected.
#[derive(Default)]
struct SeenFiles {
    loaded: Contents,
    rejected: Option<Contents>,
}

/// Creates the component.
pub fn renewal(handle: &Handle, directory: CaDirectory) -> Component<()> {
    let (warned, loaded) = (handle.clone(), contents(&handle.source.config));
    Component::new(())
        .with_loop("certificates", run(handle.clone(), directory, loaded))
        .with_warnings("certificates", move || warnings(&warned))
}

/// [`load`] for a node that might have been down when its certificate expired, or have crashed during a rotation.
///
/// # Errors
/// As [`load`].
pub fn renew_and_load(
    config: &Config,
    identity: &Identity,
    directory: &CaDirectory,
) -> Result<Handle> {
    rotation::recover_key(config, directory)?;
    renew_if_due(config, directory);
    load(config, identity)
}

/// Adds `host` to the names of the node certificate. Returns false if the certificate already covers it. Blocks.
///
/// # Errors
/// The key of the certificate's CA is not on this host. Nothing is changed then.
pub fn add_host(config: &Config, directory: &CaDirectory, host: &str) -> Result<bool> {
    if Certificate::read(&config.certificate)?.covers(host) {
        return Ok(false);
    }
    reissue(config, directory, Some(host)).with_context(|| {
        format!(
            "could not add {host} to the certificate {}; install a certificate that includes this name, or obtain the \
             CA key with `synapsedb cert share`",
            config.certificate.display()
        )
    })?;
    Ok(true)
}

fn warnings(handle: &Handle) -> Vec<String> {
    let left = handle.expires_at().duration_since(SystemTime::now()).unwrap_or_default();
    if left >= EXPIRY_WARNING {
        return Vec::new();
    }
    vec![format!(
        "the certificate {} expires in {} days, and this host cannot renew it: run `synapsedb cert share` on a host \
         that has the CA key, or replace the file; the agent reloads it automatically",
        handle.source.config.certificate.display(),
        left.as_secs() / DAY.as_secs()
    )]
}

async fn run(handle: Handle, directory: CaDirectory, loaded: Contents) {
    let mut seen = SeenFiles { loaded, rejected: None };
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let (handle, directory) = (handle.clone(), directory.clone());
        let check = move || {
            renew_if_due(&handle.source.config, &directory);
            reload_if_changed(&handle, seen)
        };
        seen = tokio::task::spawn_blocking(check).await.unwrap_or_default();
    }
}

/// Reloads the files if they have changed. A failed reload is retried at every check, but logged only once for the same
/// contents.
fn reload_if_changed(handle: &Handle, seen: SeenFiles) -> SeenFiles {
    let current = contents(&handle.source.config);
    if current != seen.loaded {
        // Files that are being replaced match again at the next check.
        if let Err(error) = handle.reload() {
            if seen.rejected.as_ref() != Some(&current) {
                tracing::warn!(
                    "could not reload the changed certificates; the previous ones remain in use: {error:#}"
                );
            }
            return SeenFiles { rejected: Some(current), ..seen };
        }
        tracing::info!("reloaded the certificates");
    }
    SeenFiles { loaded: current, rejected: None }
}

fn contents(config: &Config) -> Contents {
    [&config.ca, &config.certificate, &config.key].map(|file| std::fs::read(file).ok())
}

fn renew_if_due(config: &Config, directory: &CaDirectory) {
    if Certificate::read(&config.certificate).is_ok_and(|it| it.days_left() < RENEWAL_DAYS)
        && directory.issuer_of(&config.certificate).is_ok()
        && let Err(error) = reissue(config, directory, None)
    {
        tracing::warn!("could not renew the certificate of this node: {error:#}");
    }
}

/// Reissues the node certificate, retaining the key, the names and any intermediate certificates.
fn reissue(config: &Config, directory: &CaDirectory, host: Option<&str>) -> Result<()> {
    let _lock = directory.lock()?;
    let authority = directory.issuer_of(&config.certificate)?;
    let (chain, key) = (Certificate::read_all(&config.certificate)?, read_key_pair(&config.key)?);
    let (old, intermediates) = chain.split_first().context("the file has no certificate")?;
    ensure!(old.has_key(&key), "the key {} belongs to another certificate", config.key.display());
    let mut names = old.names();
    names.extend(host.map(str::to_owned));
    let days = u32::try_from(old.days_left()).unwrap_or(0).max(VALID_DAYS);
    let mut text = authority.sign(names, &key, Validity::days(days))?;
    text.extend(intermediates.iter().map(Certificate::pem));
    write_atomic(&config.certificate, text.as_bytes(), PUBLIC)?;
    let entry = Entry::new("certificate renewed").field("ca", authority.certificate.fingerprint());
    entry.optional("host", host).log();
    Ok(())
}
